//! Scheduled backups. The leader takes them, and keeps its latest few.

use std::{
    convert::Infallible,
    error::Error,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use kontiki::{Raft, Role, backup};

use crate::store::Store;

const KEPT: usize = 3;
const UNFINISHED: &str = "unfinished";

pub async fn run(raft: &Raft<Store>, dir: PathBuf, interval: Duration) -> Infallible {
    loop {
        tokio::time::sleep(interval).await;
        if raft.watch().borrow().role != Role::Leader {
            continue;
        }
        // A failed backup must not stop the service.
        match back_up(raft, &dir).await {
            Ok(path) => tracing::info!(path = %path.display(), "saved a backup"),
            Err(error) => {
                tracing::error!(error = kontiki::with_causes(&*error), "cannot save a backup");
                fs::remove_file(dir.join(UNFINISHED)).ok(); // it may have filled the disk
            }
        }
    }
}

async fn back_up(raft: &Raft<Store>, dir: &Path) -> Result<PathBuf, Box<dyn Error>> {
    fs::create_dir_all(dir)?;
    let unfinished = dir.join(UNFINISHED);
    let (file, _) = raft.backup(backup::create_file(&unfinished)?).await?;
    let seconds = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    let dir = dir.to_owned();
    let finish = move || {
        // Only a complete backup gets a name, and only a durable one replaces an older one.
        file.sync_all()?;
        let path = dir.join(format!("{seconds:012}.backup"));
        fs::rename(unfinished, &path)?;
        File::open(&dir)?.sync_all()?;
        remove_old(&dir, &path).map(|()| path)
    };
    Ok(tokio::task::spawn_blocking(finish).await??)
}

fn remove_old(dir: &Path, latest: &Path) -> io::Result<()> {
    let mut paths =
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension() == Some("backup".as_ref()) && path != latest);
    paths.sort();
    paths.iter().rev().skip(KEPT - 1).try_for_each(fs::remove_file)
}
