//! Small and full disks.
