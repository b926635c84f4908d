//! The state of a pod's volume.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use kontiki_server::{Origin, Rebuild, RebuildError};
use ring::rand::{self, SystemRandom};

use super::names::domain_of;
use crate::{failure::Failure, platform};

/// These files are in the `member` directory, so they are lost together with the member's data.
const ID: &str = "volume-id";
const TOKEN: &str = "cluster-token";

#[derive(Debug)]
pub(super) struct Volume {
    data_dir: PathBuf,
}

impl Volume {
    pub(super) const fn new(data_dir: PathBuf) -> Self {
        Self { data_dir }
    }

    /// Whether a server has run on this volume. Unreadable data counts, and the server reports it.
    pub(super) fn has_data(&self) -> bool {
        let identity = Rebuild::new(self.data_dir.clone()).survivor();
        !matches!(identity, Err(RebuildError::NoServer { .. }))
    }

    /// The peer domain in which the member last ran, unless that is `domain`. A rebuilt member is
    /// tied to none.
    pub(super) fn other_domain(&self, domain: &str) -> Option<String> {
        let addresses = Origin::of(&self.data_dir)?.peer_addresses;
        let first = addresses.first()?;
        addresses.iter().all(|it| domain_of(it) != domain).then(|| domain_of(first).to_owned())
    }

    /// The ID under which this volume was registered for bootstrap. It ends once the member has joined
    /// its cluster, so that a volume that later loses its log cannot bootstrap another one.
    pub(super) fn id(&self) -> Option<String> {
        self.read(ID).filter(|_| !self.has_joined())
    }

    fn has_joined(&self) -> bool {
        self.data_dir.join("member/announced").exists()
    }

    /// Returns the existing ID, or a new one that is durable.
    pub(super) fn create_id(&self) -> Result<String, Failure> {
        if let Some(id) = self.id() {
            return Ok(id);
        }
        if self.has_joined() {
            return Err(Failure::new(
                "the volume has lost part of its data; delete its claim if the other members have a \
                 quorum, and otherwise keep it, because it may have the last copy",
            ));
        }
        let random = rand::generate(&SystemRandom::new());
        let random = random.map_err(|_| Failure::new("cannot generate a random volume ID"))?;
        let id = format!("{:016x}", u64::from_le_bytes(random.expose()));
        self.write(ID, &id).map(|()| id)
    }

    /// The cluster token of an initial member, from which it derives member IDs.
    pub(super) fn token(&self) -> Option<String> {
        self.read(TOKEN)
    }

    pub(super) fn set_token(&self, token: &str) -> Result<(), Failure> {
        self.write(TOKEN, token)
    }

    /// Moves the data aside. It supersedes the copy from an earlier removal only if both are of one
    /// cluster. Any other copy may be the last of its cluster, and is kept.
    pub(super) fn quarantine(&self) -> Result<PathBuf, Failure> {
        let to = self.data_dir.with_extension("removed");
        let cluster = |dir: &Path| Origin::of(dir).map(|origin| origin.cluster);
        let moved = || {
            if cluster(&to).is_some_and(|earlier| Some(earlier) == cluster(&self.data_dir)) {
                fs::remove_dir_all(&to)?;
            } else if to.try_exists()? {
                fs::rename(&to, self.unused_name()?)?;
            }
            fs::rename(&self.data_dir, &to)?;
            sync_parents(&to, 1)
        };
        moved().map_err(|error| {
            Failure::new(format!("cannot move the data to {}: {error}", to.display()))
        })?;
        Ok(to)
    }

    fn unused_name(&self) -> io::Result<PathBuf> {
        let mut number = 1_u64;
        loop {
            let path = self.data_dir.with_extension(format!("removed-{number}"));
            if !path.try_exists()? {
                return Ok(path);
            }
            number += 1;
        }
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.data_dir.join("member").join(name)).ok()
    }

    fn write(&self, name: &str, text: &str) -> Result<(), Failure> {
        let dir = self.data_dir.join("member");
        let path = dir.join(name);
        let written = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let temporary = path.with_extension("tmp");
            let mut file = File::create(&temporary)?;
            file.write_all(text.as_bytes())?;
            platform::sync_file(&file)?;
            fs::rename(temporary, &path)?;
            sync_parents(&path, 3)
        };
        written().map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
    }
}

fn sync_parents(path: &Path, count: usize) -> io::Result<()> {
    path.ancestors().skip(1).take(count).try_for_each(|dir| platform::sync_file(&File::open(dir)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_lasts_as_long_as_the_data() {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume::new(dir.path().join("data"));
        let mut previous = None;
        for _ in 0..2 {
            assert_eq!(volume.id(), None);
            let id = volume.create_id().unwrap();
            assert_eq!(volume.create_id().unwrap(), id);
            assert!(!volume.has_data());
            let moved = Volume::new(volume.quarantine().unwrap());
            assert_eq!(moved.id().as_ref(), Some(&id));
            assert_ne!(previous.replace(id.clone()), Some(id));
        }
    }

    #[test]
    fn a_copy_of_an_unknown_cluster_is_never_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume::new(dir.path().join("data"));
        let ids = [(); 3].map(|()| {
            let id = volume.create_id().unwrap();
            volume.quarantine().unwrap();
            Some(id)
        });
        let copies = ["data.removed-1", "data.removed-2", "data.removed"];
        assert_eq!(copies.map(|name| Volume::new(dir.path().join(name)).id()), ids);
    }

    #[test]
    fn a_member_that_lost_its_log_cannot_bootstrap_again() {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume::new(dir.path().to_owned());
        volume.create_id().unwrap();
        fs::write(dir.path().join("member/announced"), "").unwrap();
        assert_eq!(volume.id(), None);
        volume.create_id().unwrap_err();
    }

    #[test]
    fn a_corrupt_identity_counts_as_data() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("member/raft")).unwrap();
        fs::write(dir.path().join("member/raft/identity"), "corrupt").unwrap();
        assert!(Volume::new(dir.path().to_owned()).has_data());
    }
}
