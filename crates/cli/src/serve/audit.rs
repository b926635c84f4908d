//! The audit flags of `kontiki serve`, and the audit log file.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use clap::Args;
use kontiki_server::{AuditLog, AuditOptions, AuditWriter};

use super::log_outputs::{LogFile, Rotation};
use crate::{failure::Failure, platform};

/// More than the length of a `Stop` record.
const TAIL_BYTES: u16 = 32 << 10;

#[derive(Args, Debug)]
#[command(next_help_heading = "Audit log")]
pub(super) struct AuditArgs {
    /// Record writes, logins, denials and administrative changes as JSON lines in this file, or on
    /// `stdout`
    #[arg(long, value_name = "FILE")]
    audit_log: Option<PathBuf>,

    /// Also record reads and watches of keys with these prefixes; `*` selects all keys
    #[arg(long, value_name = "PREFIXES", value_delimiter = ',', requires = "audit_log")]
    audit_read_prefixes: Vec<String>,

    /// Rotation of the audit log, in the format of --log-rotation-config-json
    #[arg(long, value_name = "JSON", default_value = r#"{"maxsize":100,"maxbackups":10}"#, value_parser = Rotation::parse)]
    audit_log_rotation: Rotation,
}

impl AuditArgs {
    pub(super) fn start(&self, member: &str) -> Result<Option<(AuditLog, AuditWriter)>, Failure> {
        let Some(path) = &self.audit_log else { return Ok(None) };
        let mut options = AuditOptions::default();
        member.clone_into(&mut options.member);
        let prefixes =
            self.audit_read_prefixes.iter().map(|it| it.trim()).filter(|it| !it.is_empty());
        options.read_prefixes =
            prefixes.map(|it| it.trim_end_matches('*').to_owned().into()).collect();
        let started = if path == "stdout" {
            AuditLog::start(io::stdout(), options)
        } else {
            AuditFile::open(path, self.audit_log_rotation).and_then(|mut file| {
                options.last_line = file.finish_last_line()?;
                AuditLog::start(file, options)
            })
        };
        started.map(Some).map_err(|error| {
            let message = format!("--audit-log: cannot write to {}: {error}", path.display());
            // An error of the file system can pass, for example when a volume is mounted.
            let is_transient = error.raw_os_error().is_some();
            if is_transient { Failure::new(message) } else { Failure::usage(message) }
        })
    }
}

/// A rotated file that receives only complete lines.
struct AuditFile(LogFile);

impl AuditFile {
    fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        // Rotation would rename a device or a pipe.
        if fs::metadata(path).is_ok_and(|found| !found.is_file())
            || ["/dev/stdout", "/dev/stderr", "stderr", "-"].iter().any(|it| path == *it)
        {
            return Err(io::Error::other("expected a regular file, or `stdout`"));
        }
        let log = LogFile::open(path.to_owned(), Some(rotation))?;
        if matches!(log.file.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(io::Error::other("another server uses it; each member needs its own file"));
        }
        Ok(Self(log))
    }

    /// Returns the last line, and terminates it if a crash has cut it short.
    fn finish_last_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let length = u16::try_from(self.0.bytes).unwrap_or(u16::MAX).min(TAIL_BYTES);
        let mut tail = vec![0; length.into()];
        File::open(&self.0.path)?.read_exact_at(&mut tail, self.0.bytes - u64::from(length))?;
        if tail.last().is_some_and(|byte| *byte != b'\n') {
            self.0.file.write_all(b"\n")?;
        }
        Ok(tail.split_inclusive(|byte| *byte == b'\n').next_back().map(<[u8]>::to_vec))
    }
}

impl Write for AuditFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let (log, open) = (&self.0, self.0.file.metadata()?);
        let is_moved = !fs::metadata(&log.path).is_ok_and(|found| found.ino() == open.ino());
        if is_moved || log.needs_rotation(lines.len() as u64) {
            self.flush()?;
        }
        let log = &mut self.0;
        if is_moved {
            tracing::warn!(file = %log.path.display(), "the audit log was moved or deleted; reopening it");
            log.reopen()?;
        } else {
            log.bytes = open.len();
        }
        // The caller retries all lines, so remove those that were written.
        log.write_all(lines).inspect_err(|_| drop(log.file.set_len(log.bytes)))?;
        // The file may be a new one. The lock only detects a second server, which cannot stop this one.
        drop(log.file.try_lock());
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        platform::sync_file(&self.0.file)
    }
}
