package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"kontiki/tests/porcupine/history"
)

// The ballast makes imports, migrations and snapshots last long enough to be interrupted. Its
// column `version` counts the migrations that each row has seen.
const (
	ballastRows = 10_000

	schema = `
		CREATE TABLE registers (key INTEGER PRIMARY KEY, value TEXT NOT NULL);
		CREATE TABLE ballast (id INTEGER PRIMARY KEY, version INTEGER NOT NULL, padding BLOB);
		CREATE TABLE accounts (id INTEGER PRIMARY KEY, bank INTEGER NOT NULL, balance INTEGER NOT NULL);
		CREATE TABLE ledger (bank INTEGER NOT NULL, name TEXT NOT NULL);`

	importedRows = `
		WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT %d)
		INSERT INTO ballast SELECT i, 1, randomblob(400) FROM n;
		INSERT INTO registers SELECT id, '' FROM ballast WHERE id < %d;
		INSERT INTO accounts SELECT id, id %% %d, %d FROM ballast WHERE id < %d;`

	migrationStarts = "migration starts"
	migrationEnds   = "migration ends"

	migration = `
		SELECT print('` + migrationStarts + `');
		CREATE TABLE rebuilt (key INTEGER PRIMARY KEY, value TEXT NOT NULL);
		INSERT INTO rebuilt SELECT key, value FROM registers ORDER BY key;
		DROP TABLE registers;
		UPDATE ballast SET version = version + 1, padding = randomblob(400);
		ALTER TABLE rebuilt RENAME TO registers;
		SELECT print('` + migrationEnds + `');`

	selectValue = "SELECT value FROM registers WHERE key = ?"
	updateValue = "UPDATE registers SET value = ?2 WHERE key = ?1 AND (?3 IS NULL OR value = ?3)"
)

// sql is a `Db` behind the HTTP API. Its cluster starts from an imported file.
type sql struct {
	seeded
	migrations []string
}

func newSQL(l library) *sql { return &sql{seeded{l}, []string{schema}} }

func (s *sql) command(c *cluster, m *member) []string {
	database := object{"seeds": seeds(c), "migrations": s.migrations}
	if c.isNew {
		database["import"] = s.importFile(c)
	}
	return s.node(m, object{"sql": database})
}

// importFile creates the file on first use. It is not on a disk that loses power.
func (s *sql) importFile(c *cluster) string {
	path := filepath.Join(c.dir, "import.sqlite")
	if _, err := os.Stat(path); err != nil {
		script := schema + fmt.Sprintf(importedRows, ballastRows, keyCount, bankCount, history.InitialBalance, bankCount*history.Accounts)
		if output, err := exec.Command(s.program, path, script).CombinedOutput(); err != nil {
			abort(fmt.Errorf("cannot create %s: %w: %s", path, err, output))
		}
	}
	return path
}

func statement(text string, params ...any) object {
	return object{"sql": text, "params": append([]any{}, params...)}
}

func query[T any](ctx context.Context, m *member, statement object) ([][]T, error) {
	var response struct{ SQL struct{ Rows [][]T } }
	err := call(ctx, m, 1, "/kontiki/query", object{"sql": object{"statement": statement}}, &response)
	return response.SQL.Rows, err
}

func onlyValue(rows [][]string) (string, error) {
	if len(rows) != 1 || len(rows[0]) != 1 {
		return "", fmt.Errorf("%w: a register has the rows %.100q", errUnexpected, rows)
	}
	return rows[0][0], nil
}

func (*sql) read(ctx context.Context, m *member, key int, isStale bool) (_ string, err error) {
	var rows [][]string
	if isStale {
		err = call(ctx, m, 1, "/stale", []any{selectValue, key}, &rows)
	} else {
		rows, err = query[string](ctx, m, statement(selectValue, key))
	}
	if err != nil {
		return "", err
	}
	return onlyValue(rows)
}

func (s *sql) write(ctx context.Context, m *member, w write) (string, error) {
	return execute(ctx, s, m, 1, w)
}

func (*sql) encodeWrite(w write) any {
	statements := []object{statement(selectValue, w.Key), statement(updateValue, w.Key, w.Value, w.Expect)}
	return object{"sql": object{"statements": statements}}
}

func (*sql) decodePrevious(response json.RawMessage) (string, error) {
	var outputs struct{ SQL [2]struct{ Rows [][]string } }
	if err := decode(response, &outputs); err != nil {
		return "", err
	}
	return onlyValue(outputs.SQL[0].Rows)
}

// audit waits until every member has each imported row, with each migration applied exactly once.
func (s *sql) audit(c *cluster) {
	want := []int{ballastRows, len(s.migrations), len(s.migrations)}
	for _, m := range c.members {
		c.retry("verify the migrations of "+m.name(), func(ctx context.Context) error {
			rows, err := query[int](ctx, m, statement("SELECT count(*), min(version), max(version) FROM ballast"))
			if err == nil && (len(rows) != 1 || !slices.Equal(rows[0], want)) {
				err = fmt.Errorf("the count and the versions of the rows are %v instead of %v", rows, want)
			}
			return err
		})
	}
}

// faults returns the power losses that only a database has.
func (s *sql) faults() []fault {
	return []fault{
		{"power loss in a migration", untilCounted(s.cutMigration, func(t tally) int { return t.inMigration })},
		{"power loss in a checkpoint", untilCounted(cutCheckpoint, func(t tally) int { return t.atCheckpoint })},
	}
}

// cutMigration deploys a release with one more migration. The members try it before they apply it.
func (s *sql) cutMigration(c *cluster) {
	c.awaitHealthy()
	s.migrations = append(s.migrations, migration)
	marks := markLogs(c.members...)
	for _, m := range c.members {
		m.Kill()
		c.start(m)
	}
	starts := 1 + c.rng.IntN(2*clusterSize)
	if c.watch(func() bool { return marks.count(migrationStarts) >= starts }) {
		c.wait(0, 20)
	}
	c.cutPower(c.members...)
	if marks.count(migrationStarts) > marks.count(migrationEnds) {
		c.tally.inMigration++
	}
	c.startAll()
	s.audit(c)
}

// cutCheckpoint waits for a write to a member's database file, which only a checkpoint makes.
func cutCheckpoint(c *cluster) {
	c.awaitHealthy()
	file := filepath.Join(pick(c.rng, c.members).dataDir(), "data.sqlite")
	before, err := os.Stat(file)
	must(err)
	isWritten := func() bool {
		now, err := os.Stat(file)
		return err == nil && !now.ModTime().Equal(before.ModTime())
	}
	if c.watch(isWritten) {
		c.tally.atCheckpoint++
	}
	c.cutPower(c.members...)
	c.startAll()
}
