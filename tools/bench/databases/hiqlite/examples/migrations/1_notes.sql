CREATE TABLE notes (text TEXT, created INTEGER);
