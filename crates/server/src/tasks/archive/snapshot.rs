//! Uploads the parts of a snapshot, one at a time.

use std::{convert::Infallible, future::pending, io, sync::Arc};

use kontiki_store::{Change, LiveKeys, StoreSnapshot};

use super::{TICK_INTERVAL, UploadError, Uploader};
use crate::{
    archive::format::{Manifest, Object, Segment},
    state::archive::encode::append,
    storage::repair,
};

impl Uploader {
    /// Uploads `state`, which is the state at the end of `segment`.
    pub(super) async fn upload_snapshot(
        &self,
        timeline: &str,
        segment: &Segment,
        state: StoreSnapshot,
    ) -> Result<Manifest, UploadError> {
        let compact_revision = state.compact_revision();
        let result = tokio::select! {
            biased;
            result = self.upload_parts(timeline, segment, state) => result,
            () = self.until_space_is_needed(compact_revision) => Err(UploadError::DiskSpace),
        };
        if let Err(UploadError::Store(error)) = &result
            && let Some(fatal) = repair::damage_in(error)
        {
            self.service.signals.store_fault.send_replace(Some(fatal));
        }
        result
    }

    /// Drops a state that waits for its upload, once the disk needs the space.
    pub(super) async fn release_for_space(&self, state: &mut Option<StoreSnapshot>) -> Infallible {
        if let Some(compact_revision) = state.as_ref().map(StoreSnapshot::compact_revision) {
            self.until_space_is_needed(compact_revision).await;
            *state = None;
        }
        pending().await
    }

    /// A state keeps its files open after compaction has deleted them. Waits until the disk is nearly
    /// full, and that may have happened to a state with the given compact revision.
    async fn until_space_is_needed(&self, compact_revision: i64) {
        let (service, store) = (&self.service, &self.service.store);
        let (mut size, mut has_shrunk) = (store.size_bytes(), false);
        while !(service.reserve.needs_space(store)
            && (has_shrunk || store.compact_revision() != compact_revision))
        {
            service.env.sleep(TICK_INTERVAL).await;
            let previous = std::mem::replace(&mut size, store.size_bytes());
            has_shrunk |= size < previous;
        }
    }

    async fn upload_parts(
        &self,
        timeline: &str,
        segment: &Segment,
        state: StoreSnapshot,
    ) -> Result<Manifest, UploadError> {
        let cluster_id = self.service.registry.cluster_id();
        let mut manifest = Manifest { cluster_id, ..segment.manifest() };
        let uploading = Arc::new(()); // dropped with this future
        let wanted = Arc::downgrade(&uploading);
        let scan = self.run_blocking(move |_| state.live_keys(&|| 0 < wanted.strong_count()));
        let mut remaining = Some(scan.await?.map_err(UploadError::Store)?);
        while let Some(keys) = remaining {
            let (is_first, bytes_max) = (manifest.parts == 0, self.object_bytes);
            let records;
            (records, remaining) = self
                .run_blocking(move |_| read_part(keys, is_first, bytes_max))
                .await?
                .map_err(UploadError::Store)?;
            let name = Object::Part(segment.sequence, manifest.parts).name(timeline);
            manifest.parts += 1;
            manifest.bytes += records.len() as u64;
            // Only the uploader of a segment writes its snapshot, so an existing part is this one.
            self.publish(&name, records).await?;
        }
        Ok(manifest)
    }
}

/// Returns the records of a part, and the remaining keys. The first part starts with the tables.
fn read_part(
    mut keys: LiveKeys,
    is_first: bool,
    bytes_max: usize,
) -> io::Result<(Vec<u8>, Option<LiveKeys>)> {
    let mut records = Vec::new();
    if is_first {
        for lease in keys.leases() {
            append(Change::Lease(lease.id, Some(lease.ttl)), &mut records);
        }
        for (key, value) in keys.metadata() {
            append(Change::Metadata(&key, Some(&value)), &mut records);
        }
    }
    while records.len() < bytes_max {
        let has_more = keys.next_batch(&mut |event, sub| {
            append(Change::Event(event, sub), &mut records);
            Ok(())
        })?;
        if !has_more {
            return Ok((records, None));
        }
    }
    Ok((records, Some(keys)))
}
