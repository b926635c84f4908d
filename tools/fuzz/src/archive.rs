//! The objects of a continuous backup. The fuzzer mutates their contents before compression.

use std::{
    fs,
    path::{Path, PathBuf},
};

use kontiki_server::archive::{Archive, ArchiveError, Selection};
use lz4_flex::block::{compress_prepend_size, decompress_size_prepended};

use crate::{Target, numbered, runtime, select, unpack};

/// The envelope around a payload; see `docs/internals/archive-format.md`.
const HEADER_BYTES: usize = 42;
const CHECKSUM_BYTES: usize = 4;

struct Object {
    path: PathBuf,
    header: Vec<u8>,
    content: Vec<u8>,
}

impl Object {
    fn read(path: PathBuf) -> Self {
        let stored = fs::read(&path).unwrap();
        let payload = &stored[HEADER_BYTES..stored.len() - CHECKSUM_BYTES];
        let content = decompress_size_prepended(payload).unwrap();
        Self { path, header: stored[..HEADER_BYTES].to_vec(), content }
    }

    fn write(&self, content: &[u8]) {
        let checksum = crc32c::crc32c(&[]).to_le_bytes();
        let stored = [&self.header[..], &compress_prepend_size(content), &checksum].concat();
        fs::write(&self.path, stored).unwrap();
    }
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

async fn read(archive: &Archive, scratch: &Path) -> Result<bool, ArchiveError> {
    for mut timeline in archive.timelines(None).await? {
        archive.verify(&mut timeline, &mut |_, _| ()).await?;
    }
    let mut selection = Selection::default();
    selection.temp_dir = Some(scratch.to_owned());
    let point = archive.fetch(&selection, &mut |_, _| ()).await?;
    Ok(point.for_each_key(&mut |_| Ok(())).is_ok())
}

pub fn target(scratch: PathBuf) -> Target {
    unpack(include_bytes!("../../../crates/cli/tests/released/archive-1.tar.zst"), &scratch);
    let root = scratch.join("plain");
    let timelines = children(&root);
    let dirs = timelines.iter().flat_map(|timeline| children(timeline));
    let objects: Vec<_> = dirs.flat_map(|dir| children(&dir)).map(Object::read).collect();
    // The fixture has real checksums.
    objects.iter().for_each(|object| object.write(&object.content));

    let runtime = runtime();
    let archive = Archive::open(root.to_str().unwrap(), None).unwrap();
    Target::new(numbered(objects.iter().map(|it| it.content.clone())), move |input| {
        let Some((object, content)) = select(&objects, input) else { return false };
        object.write(content);
        let is_restorable = runtime.block_on(read(&archive, &scratch)).unwrap_or(false);
        object.write(&object.content);
        is_restorable
    })
}
