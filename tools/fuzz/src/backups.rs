//! The library's backups, and the server's, which are bbolt files.

use std::{fs, path::PathBuf};

use kontiki::{Raft, Typed, backup, storage::MemoryLog};
use kontiki_server::{BackupHash, BackupSummary, Restore, ServerConfig};

use crate::{
    Target, runtime,
    typed::{Values, example},
    unpack,
};

pub fn library() -> Target {
    let seed = runtime().block_on(async {
        let builder = Raft::builder(1, Typed::new(Values::default())).log_store(MemoryLog::new());
        let raft = builder.bootstrap([(1, "127.0.0.1:0")]).start().await.unwrap();
        raft.execute(example()).await.unwrap();
        let (seed, _) = raft.backup(Vec::new()).await.unwrap();
        raft.shutdown().await.unwrap();
        seed
    });
    Target::new(vec![seed], |input| backup::verify(input).is_ok())
}

/// The size of a bbolt file without its SHA-256 checksum is a multiple of this.
const SECTOR_BYTES: usize = 512;

pub fn bbolt(scratch: PathBuf) -> Target {
    let fixture = include_bytes!("../../../crates/cli/tests/released/bf7de4f-auth-leases.tar.zst");
    unpack(fixture, &scratch);
    let path = scratch.join("backup.db");
    Target::new(vec![fs::read(&path).unwrap()], move |input| {
        fs::write(&path, &input[..input.len() / SECTOR_BYTES * SECTOR_BYTES]).unwrap();
        _ = BackupSummary::allowing_no_checksum(&path);
        _ = BackupHash::of(&path, 0);
        let data_dir = scratch.join("restored");
        _ = fs::remove_dir_all(&data_dir);
        let config =
            ServerConfig { data_dir, log_segment_bytes: 1 << 16, ..ServerConfig::default() };
        let mut restore = Restore::new(path.clone(), config);
        restore.skip_hash_check = true;
        restore.run().is_ok()
    })
}
