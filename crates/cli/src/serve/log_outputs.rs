//! The destinations in `--log-outputs`, and log file rotation.
//!
//! The `file-rotate` crate does not fit: it appends its suffix after the extension, and limits
//! rotated files by either count or age, whereas etcd's configuration can set both. It also panics
//! if it cannot create or list the directory.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::{fs::OpenOptionsExt as _, net::UnixDatagram},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, SystemTime},
};

use flate2::{Compression, write::GzEncoder};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::platform;

const JOURNAL: &str = "systemd/journal";
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

const GZIP_SUFFIX: &str = ".gz";

const MIB: u64 = 1 << 20;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// etcd's `--log-rotation-config-json`. A missing or zero field means no limit, except that the
/// size defaults to 100 MiB.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Rotation {
    /// The maximum size of the current file, in MiB.
    maxsize: u64,
    /// The maximum age of a rotated file, in days.
    maxage: u32,
    /// The maximum number of rotated files.
    maxbackups: usize,
    /// Whether rotated files are compressed with gzip.
    compress: bool,
}

impl Rotation {
    pub(super) fn parse(json: &str) -> Result<Self, String> {
        let fields: Map<_, _> = serde_json::from_str(json).map_err(|error| error.to_string())?;
        // Go matches keys in any case, and skips null values.
        let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
        let fields: Value = fields.map(|(name, value)| (name.to_lowercase(), value)).collect();
        let rotation = Self::deserialize(fields).map_err(|error| error.to_string())?;
        Ok(Self { maxsize: if rotation.maxsize == 0 { 100 } else { rotation.maxsize }, ..rotation })
    }
}

/// Writes each line to all outputs.
pub(super) struct Outputs {
    outputs: Vec<Output>,
    reopen: ReopenRequest,
}

/// Makes the logging thread reopen its files before the next line, after another program has
/// rotated them.
#[derive(Clone, Default)]
pub(super) struct ReopenRequest(Arc<AtomicBool>);

impl ReopenRequest {
    pub(super) fn send(&self) {
        self.0.store(true, Ordering::Release);
    }

    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Acquire)
    }
}

enum Output {
    Stderr,
    Stdout,
    Journal(UnixDatagram),
    File(LogFile),
}

impl Outputs {
    /// Validates the combination, without opening anything.
    pub(super) fn check(names: &[String], rotation: Option<Rotation>) -> Result<(), String> {
        let is_file =
            |name: &&String| !["", "default", "stderr", "stdout", JOURNAL].contains(&name.trim());
        if rotation.is_some() && names.iter().filter(is_file).count() != 1 {
            return Err("--enable-log-rotation requires a single file in --log-outputs".to_owned());
        }
        Ok(())
    }

    /// Opens `stderr`, `stdout`, `default` (stderr), `systemd/journal`, or files.
    ///
    /// # Errors
    ///
    /// Names the output that cannot be written to.
    pub(super) fn open(names: &[String], rotation: Option<Rotation>) -> Result<Self, String> {
        Self::check(names, rotation)?;
        let names = names.iter().map(|name| name.trim()).filter(|name| !name.is_empty());
        let outputs = names.map(|name| match name {
            JOURNAL => Ok(UnixDatagram::unbound().map_or(Output::Stderr, Output::Journal)),
            "default" | "stderr" => Ok(Output::Stderr),
            "stdout" => Ok(Output::Stdout),
            path => LogFile::open(path.into(), rotation)
                .map(Output::File)
                .map_err(|error| format!("--log-outputs: cannot write to {path}: {error}")),
        });
        let outputs: Vec<Output> = outputs.collect::<Result<_, _>>()?;
        let outputs = if outputs.is_empty() { vec![Output::Stderr] } else { outputs };
        Ok(Self { outputs, reopen: ReopenRequest::default() })
    }

    pub(super) fn reopened_on(self, reopen: ReopenRequest) -> Self {
        Self { reopen, ..self }
    }

    /// A file that cannot be reopened stays in use.
    fn reopen_files(&mut self) {
        for output in &mut self.outputs {
            if let Output::File(file) = output
                && let Err(error) = file.reopen()
            {
                let file = file.path.display();
                tracing::warn!(%file, %error, "cannot reopen the log file; keeping the previous one");
            }
        }
    }
}

impl Write for Outputs {
    /// A failing output does not affect the others.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.reopen.take() {
            self.reopen_files();
        }
        for output in &mut self.outputs {
            drop(match output {
                Output::Stderr => io::stderr().write_all(line),
                Output::Stdout => io::stdout().write_all(line),
                // As in etcd, lines go to stderr while the journal is unavailable.
                Output::Journal(socket) => {
                    match socket.send_to(&journal_entry(line), JOURNAL_SOCKET) {
                        Ok(_) => Ok(()),
                        Err(_) => io::stderr().write_all(line),
                    }
                }
                Output::File(file) => file.write_all(line),
            });
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Encodes a log line, which has no inner line breaks, in journald's native protocol.
fn journal_entry(line: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(line);
    let level = match text.strip_prefix("{\"level\":\"") {
        Some(json) => json.split('"').next(),
        None => text.split('\t').nth(1),
    };
    let priority = match level {
        Some("error") => 3,
        Some("warn") => 4,
        Some("debug") => 7,
        _ => 6,
    };
    let name = crate::program::Program::current().name();
    format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER={name}\nMESSAGE={}\n", text.trim_end()).into()
}

pub(super) struct LogFile {
    pub(super) path: PathBuf,
    pub(super) file: File,
    pub(super) bytes: u64,
    rotation: Option<Rotation>,
    /// Compresses and removes rotated files. Lines would be dropped if the writer did this.
    cleanup: Option<JoinHandle<()>>,
}

impl LogFile {
    pub(super) fn open(path: PathBuf, rotation: Option<Rotation>) -> io::Result<Self> {
        let file = append_to(&path)?;
        let bytes = file.metadata()?.len();
        Ok(Self { path, file, bytes, rotation, cleanup: None })
    }

    pub(super) fn reopen(&mut self) -> io::Result<()> {
        let file = append_to(&self.path)?;
        (self.bytes, self.file) = (file.metadata()?.len(), file);
        Ok(())
    }

    /// Whether a write of `length` bytes starts a new file.
    pub(super) fn needs_rotation(&self, length: u64) -> bool {
        0 < self.bytes
            && self.rotation.is_some_and(|it| it.maxsize.saturating_mul(MIB) < self.bytes + length)
    }

    pub(super) fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        let length = line.len() as u64;
        if let Some(rotation) = self.rotation
            && self.needs_rotation(length)
        {
            self.wait_for_cleanup();
            // If the rename fails, the current file keeps growing.
            if fs::rename(&self.path, backup(&self.path, SystemTime::now())).is_ok() {
                self.reopen()?;
            }
            let (path, thread) = (self.path.clone(), thread::Builder::new());
            // If the thread cannot start, the next rotation cleans up.
            self.cleanup = thread.spawn(move || clean_up(&path, rotation)).ok();
        }
        self.file.write_all(line)?;
        self.bytes += length;
        Ok(())
    }

    fn wait_for_cleanup(&mut self) {
        drop(self.cleanup.take().map(JoinHandle::join));
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        self.wait_for_cleanup();
    }
}

/// Log lines contain keys and client addresses, so the file is not world-readable.
fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o640).open(path)
}

/// `server.log` becomes `server-1766221200123.log`. The timestamp is in milliseconds, and sorts the
/// names chronologically.
fn backup(path: &Path, now: SystemTime) -> PathBuf {
    let millis = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    let (stem, extension) = parts(path);
    path.with_file_name(format!("{stem}-{millis:013}{extension}"))
}

/// Splits a file name into its stem and its extension, which includes the dot.
fn parts(path: &Path) -> (String, String) {
    let text =
        |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension = path.extension().map_or_else(String::new, |it| format!(".{}", text(Some(it))));
    (text(path.file_stem()), extension)
}

/// Removes the rotated files that exceed the count or age limit, and compresses the others.
fn clean_up(path: &Path, Rotation { maxage, maxbackups, compress, .. }: Rotation) {
    let (stem, extension) = parts(path);
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let is_backup = |name: &str| {
        let rest = name.strip_prefix(&stem).and_then(|rest| rest.strip_prefix('-'));
        let digits = rest.and_then(|rest| rest.strip_suffix(&extension));
        digits.is_some_and(|digits| {
            digits.len() == 13 && digits.bytes().all(|byte| byte.is_ascii_digit())
        })
    };
    let Ok(entries) = fs::read_dir(dir) else { return };
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    // An interrupted compression leaves both forms of a file, which count as one.
    let names = names.map(|name| match name.strip_suffix(GZIP_SUFFIX) {
        Some(plain) if is_backup(plain) => plain.to_owned(),
        _ => name,
    });
    let backups: BTreeSet<String> = names.filter(|name| is_backup(name)).collect();
    let newest_first = backups.iter().rev();
    for (at, name) in newest_first.enumerate() {
        let (plain, packed) = (dir.join(name), dir.join(format!("{name}{GZIP_SUFFIX}")));
        let found = fs::metadata(&plain).or_else(|_| fs::metadata(&packed));
        let age = found.and_then(|found| found.modified()).map(|at| at.elapsed());
        let is_old = maxage != 0 && matches!(age, Ok(Ok(age)) if DAY * maxage < age);
        if is_old || (maxbackups != 0 && maxbackups <= at) {
            // Usually only one of them exists.
            drop([plain, packed].map(fs::remove_file));
        } else if compress && plain.exists() {
            // After a failure, the next rotation retries.
            drop(gzip(&plain, &packed));
        }
    }
}

/// Replaces `plain` with `packed`, which keeps its modification time for the age limit.
fn gzip(plain: &Path, packed: &Path) -> io::Result<()> {
    let (mut source, target) = (File::open(plain)?, append_to(packed)?);
    target.set_len(0)?;
    let mut encoder = GzEncoder::new(target, Compression::default());
    io::copy(&mut source, &mut encoder)?;
    let target = encoder.finish()?;
    target.set_modified(source.metadata()?.modified()?)?;
    platform::sync_file(&target)?;
    fs::remove_file(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server.log");
        let rotation = Rotation::parse(r#"{"maxsize": 1, "maxbackups": 2, "compress": false}"#);
        let names = [path.to_str().unwrap().to_owned()];
        let mut outputs = Outputs::open(&names, Some(rotation.unwrap())).unwrap();
        let line = vec![b'x'; 600 << 10];
        for _ in 0..5 {
            outputs.write_all(&line).unwrap();
            // Two rotations in the same millisecond would use the same name.
            let before = SystemTime::now();
            while backup(&path, before) == backup(&path, SystemTime::now()) {}
        }
        drop(outputs);
        let count = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(count, 3, "expected two rotated files and the current one");
        assert_eq!(fs::metadata(&path).unwrap().len(), line.len() as u64);
    }

    #[test]
    fn rotated_files_are_compressed_and_counted_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = |suffix: &str| dir.path().join(format!("server-000000000000{suffix}"));
        // The compression of the third file was interrupted.
        for suffix in ["1.log.gz", "2.log", "3.log", "3.log.gz"] {
            fs::write(file(suffix), suffix).unwrap();
        }
        let rotation = Rotation::parse(r#"{"MaxBackups": 2, "Compress": true, "maxage": null}"#);
        clean_up(&dir.path().join("server.log"), rotation.unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        for suffix in ["2.log", "3.log"] {
            let packed = File::open(file(&format!("{suffix}.gz"))).unwrap();
            assert_eq!(io::read_to_string(flate2::read::GzDecoder::new(packed)).unwrap(), suffix);
        }
    }

    #[test]
    fn journal_entries_carry_the_level() {
        for (line, priority) in
            [("{\"level\":\"warn\",\"msg\":\"error\"}", 4), ("now\terror\tm", 3)]
        {
            let expected =
                format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER=kontiki\nMESSAGE={line}\n");
            assert_eq!(journal_entry(format!("{line}\n").as_bytes()), expected.as_bytes());
        }
    }

    #[test]
    fn the_error_names_an_unwritable_output() {
        let open = |names: &[&str], rotates| {
            let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
            Outputs::open(&names, rotates).map(|outputs| outputs.outputs.len())
        };
        assert_eq!(open(&["default"], None), Ok(1));
        assert_eq!(open(&["stderr", "stdout"], None), Ok(2));
        assert_eq!(open(&[""], None), Ok(1));
        assert_eq!(open(&["stderr", "/dev/null"], Some(Rotation::default())), Ok(2));
        assert!(open(&["/dev/null/nowhere"], None).unwrap_err().contains("/dev/null/nowhere"));
        assert!(
            open(&["stderr"], Some(Rotation::default())).unwrap_err().contains("a single file")
        );
        assert!(Rotation::parse("{").is_err());
    }
}
