//! The `origin` file, which records the backup or import that a node's data began with.
//!
//! Layout: `docs/internals/library-formats.md#origin`.

use std::{
    fs::{self, File},
    io::{self, Read, Seek as _, SeekFrom},
    path::Path,
};

use kontiki_disk::{Disk, DiskError, SmallFile};
use kontiki_raft::Bytes;
use sha2::{Digest as _, Sha256};

use super::{Source, sqlite_wal::Wal};

const BUFFER_BYTES: usize = 64 << 10;

/// Identifies the contents of a backup or import. Empty if there was none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Origin(pub(crate) Bytes);

/// The contents of the file.
#[derive(Clone, Debug)]
pub(crate) struct Recorded {
    pub(crate) origin: Origin,
    /// Whether the cluster is known to have this origin. Otherwise, it is only that of the file that
    /// the node had when it joined.
    pub(crate) is_of_cluster: bool,
}

impl Origin {
    /// Reads all of `source`. Returns `None` if its file is missing.
    pub(crate) fn of(source: &mut Source) -> io::Result<Option<Self>> {
        match source {
            Source::Open(backup) => {
                let start = backup.stream_position()?;
                let digest = digest(&mut *backup)?;
                backup.seek(SeekFrom::Start(start))?;
                Ok(Some(Self(digest)))
            }
            Source::File { path, has_wal, .. } => Self::of_file(path, *has_wal).map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            }),
            Source::Pinned { checksum, .. } => Ok(Some(checksum.clone())),
        }
    }

    /// Parses a SHA-256 as `sha256sum` prints it.
    pub(crate) fn from_hex(text: &str) -> Option<Self> {
        let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
        let digits = digits.filter(|digits| digits.len() == 2 * Sha256::output_size())?;
        let bytes = digits.chunks(2).map(|pair| u8::try_from(16 * pair[0] + pair[1]).ok());
        bytes.collect::<Option<Bytes>>().map(Self)
    }

    /// Opens the file at `path`, and checks that it has these contents.
    pub(crate) fn open(&self, path: &Path) -> io::Result<File> {
        let open = || {
            let mut file = File::open(path)?;
            if digest(&file)? != self.0 {
                let why = "the file has another checksum than the setting names; check it with \
                           `kontiki admin verify`";
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
            file.rewind()?;
            Ok(file)
        };
        open().map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn of_file(path: &Path, has_wal: bool) -> io::Result<Option<Self>> {
        if length(path)?.is_none() {
            return Ok(None);
        }
        let file = File::open(path)?;
        if has_wal {
            // SQLite keeps it next to the target of a link.
            let mut wal = fs::canonicalize(path)?.into_os_string();
            wal.push("-wal");
            if length(wal.as_ref())?.is_some()
                && let Some(wal) = Wal::read(File::open(wal)?)?
            {
                let mut hasher = Sha256::new();
                wal.checkpoint(file, |page| hasher.update(page))?;
                return Ok(Some(Self(hasher.finalize().to_vec().into())));
            }
        }
        Ok(Some(Self(digest(file)?)))
    }
}

impl Recorded {
    /// Returns `None` for a directory that was created by release 0.1.5 or earlier.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, DiskError> {
        let file = file(dir);
        let Some(content) = file.read(disk)? else { return Ok(None) };
        let [flag @ (0 | 1), digest @ ..] = &content[..] else {
            return Err(DiskError::damaged(file.path(), 0, "invalid origin"));
        };
        Ok(Some(Self { origin: Origin(Bytes::copy_from_slice(digest)), is_of_cluster: *flag == 1 }))
    }

    /// Returns the origin that the member in `dir` can vouch for. An unreadable record must not stop it.
    pub(crate) fn of_cluster(disk: &dyn Disk, dir: &Path) -> Option<Origin> {
        let recorded = Self::read(disk, dir).ok()??;
        recorded.is_of_cluster.then_some(recorded.origin)
    }

    /// The caller must hold the directory's lock, and must not have created its log yet.
    pub(crate) fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
        file(dir).replace(disk, &[&[u8::from(self.is_of_cluster)], &self.origin.0[..]].concat())
    }
}

/// Only a regular file counts. A pipe cannot be read twice, and Docker mounts a directory in place of
/// a missing file.
fn length(path: &Path) -> io::Result<Option<u64>> {
    match fs::metadata(path) {
        Ok(found) => Ok(found.is_file().then_some(found.len())),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn digest(mut input: impl Read) -> io::Result<Bytes> {
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return Ok(hasher.finalize().to_vec().into()),
            Ok(count) => hasher.update(&buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("origin"), *b"KTKORIGN")
}
