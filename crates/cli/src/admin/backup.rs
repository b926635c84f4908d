//! `admin backup` and `admin verify`.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use data_encoding::HEXLOWER;
use kontiki::backup::{self, BackupError, StateKind};
use ring::digest::{Context, SHA256};
use serde::Serialize;

use super::{
    nodes::Nodes,
    printer::Printer,
    save::{PartialFile, of_file},
};
use crate::{
    failure::Failure,
    output::{size, visible},
    shell,
};

/// Enough of a file to recognize its format.
const HEADER_BYTES: u64 = 4096;

/// A verified backup.
#[derive(Serialize)]
struct Summary {
    cluster: String,
    last_index: u64,
    last_term: u64,
    application: String,
    bytes: u64,
    sha256: String,
    /// The value of `KONTIKI_RESTORE`. `None` for a state machine that does not read that variable.
    restore: Option<String>,
}

pub(super) async fn save(nodes: &Nodes, path: &Path, out: &mut Printer<'_>) -> Result<(), Failure> {
    let mut partial = PartialFile::create(path)?;
    check_replaceable(path)?;
    let mut download =
        nodes.on_sound_copy("save a backup", async |node| node.backup().await).await?;
    let summary = Summary::read(partial.receive(&mut download).await?, path)?;
    partial.publish()?;
    summary.print(&format!("Saved the backup at {}.", path.display()), out)
}

/// Only an empty file or an earlier backup is replaced. Any other may be a database in use.
fn check_replaceable(path: &Path) -> Result<(), Failure> {
    if path.metadata().ok().is_none_or(|existing| existing.len() == 0) {
        return Ok(());
    }
    let file = File::open(path).map_err(|error| of_file(path, &error))?;
    match backup::verify(file.take(HEADER_BYTES)) {
        Err(BackupError::NotABackup | BackupError::ServerBackup) => Err(Failure::new(format!(
            "{} already exists, and is not a backup of this kind; choose another path",
            path.display()
        ))),
        _ => Ok(()),
    }
}

pub(super) fn verify(path: &Path, out: &mut Printer<'_>) -> Result<(), Failure> {
    let file = File::open(path).map_err(|error| of_file(path, &error))?;
    Summary::read(&file, path)?.print("The backup is intact.", out)
}

impl Summary {
    /// `path` is the name that `file` has or will get.
    fn read(file: &File, path: &Path) -> Result<Self, Failure> {
        let mut input = Hashing { file, context: Context::new(&SHA256), bytes: 0 };
        let info = backup::verify(&mut input).map_err(|error| {
            let cause = match error {
                BackupError::ServerBackup => {
                    "it is a backup of etcd or of the Kontiki server; check it with `kontiki snapshot \
                     status`"
                        .to_owned()
                }
                error => error.to_string().replace("`Raft::backup`", "`kontiki admin backup`"),
            };
            Failure::new(format!("cannot verify {}: {cause}", path.display()))
        })?;
        let sha256 = HEXLOWER.encode(input.context.finish().as_ref());
        let path = std::path::absolute(path).map_err(|error| of_file(path, &error))?;
        let reads_variable = matches!(info.kind, StateKind::Typed | StateKind::Database);
        Ok(Self {
            cluster: format!("{:016x}", info.cluster),
            last_index: info.last.index.get(),
            last_term: info.last.term.get(),
            application: info.application,
            bytes: input.bytes,
            restore: reads_variable.then(|| format!("{}@sha256:{sha256}", path.display())),
            sha256,
        })
    }

    fn print(&self, result: &str, out: &mut Printer<'_>) -> Result<(), Failure> {
        out.print(self, |out| {
            let row = [
                self.cluster.clone(),
                format!("{}@{}", self.last_index, self.last_term),
                size(self.bytes.try_into().unwrap_or(i64::MAX)),
                if self.application.is_empty() { "-".to_owned() } else { visible(&self.application) },
            ];
            out.table(["CLUSTER", "LAST ENTRY", "SIZE", "APPLICATION"], &[row])?;
            out.line(&format!("\n{result}"))?;
            out.line(&match &self.restore {
                Some(value) => format!(
                    "To restore it, start empty nodes with this setting (docs/library/recovery.md):\n  \
                     KONTIKI_RESTORE={}",
                    shell::quote(value)
                ),
                None => format!("SHA-256: {}", self.sha256),
            })
        })
    }
}

/// Hashes and counts what is read.
struct Hashing<'a> {
    file: &'a File,
    context: Context,
    bytes: u64,
}

impl Read for Hashing<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.context.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }
}
