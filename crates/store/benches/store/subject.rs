//! The operations that the benchmark measures.

use std::{io, ops::ControlFlow, path::Path, time::Duration};

use kontiki_store::{
    Bytes, CompactRequest, DeleteRangeRequest, PutRequest, RangeRequest, Request, Store,
    StoreOptions,
};

use crate::load::Batch;

#[derive(Debug)]
pub(crate) struct Subject(Store);

impl Subject {
    fn apply_one(&self, request: Request) {
        let index = self.0.applied().0 + 1;
        for response in self.0.apply(&[(index, 1, request)], (index, 1)).unwrap() {
            drop(response.unwrap());
        }
    }

    /// Opens the store, with or without a value cache.
    pub(crate) fn open(dir: &Path, cache: bool) -> Self {
        let value_cache_bytes = if cache { 512 << 20 } else { 0 };
        let options = StoreOptions { value_cache_bytes, ..StoreOptions::default() };
        Self(Store::open(dir, options).unwrap())
    }

    pub(crate) fn apply(&self, batch: &Batch) {
        // Log indexes continue from the applied index, because the store may have been reopened.
        let before = self.0.applied().0;
        let requests: Vec<(u64, u64, Request)> = (before + 1..)
            .zip(&batch.writes)
            .map(|(index, (key, value))| {
                let key = key.clone();
                let request = match value.clone() {
                    Some(value) => Request::Put(PutRequest { key, value, ..Default::default() }),
                    None => Request::DeleteRange(DeleteRangeRequest {
                        key,
                        range_end: Bytes::new(),
                        prev_kv: false,
                    }),
                };
                (index, 1, request)
            })
            .collect();
        let upto = before + batch.len() as u64;
        let responses = self.0.apply(&requests, (upto, 1)).unwrap();
        assert!(responses.iter().all(Result::is_ok));
    }

    /// Whether the key has a value.
    pub(crate) fn get(&self, key: &[u8]) -> bool {
        let key = Bytes::copy_from_slice(key);
        let range = RangeRequest { key, ..RangeRequest::default() };
        self.0.range(&range).unwrap().kvs.first().is_some_and(|kv| !kv.value.is_empty())
    }

    /// Reads a range with values, and returns the number of keys.
    pub(crate) fn range(&self, from: &[u8], end: &[u8]) -> usize {
        let range = RangeRequest {
            key: Bytes::copy_from_slice(from),
            range_end: Bytes::copy_from_slice(end),
            ..RangeRequest::default()
        };
        let response = self.0.range(&range).unwrap();
        assert!(response.kvs.iter().all(|kv| !kv.value.is_empty()));
        response.kvs.len()
    }

    /// Scans all events and returns their number.
    pub(crate) fn scan(&self) -> u64 {
        let (mut events, mut bytes) = (0, 0);
        let scanned = self.0.scan_events(0, &mut |event| {
            events += 1;
            bytes += event.key.len() + event.value.len();
            ControlFlow::Continue(())
        });
        scanned.unwrap();
        assert!(0 < bytes);
        events
    }

    /// Streams the whole state to `take`.
    pub(crate) fn snapshot(&self, take: &mut dyn FnMut(&[u8])) {
        struct CallbackWriter<'a>(&'a mut dyn FnMut(&[u8]));
        impl io::Write for CallbackWriter<'_> {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                (self.0)(bytes);
                Ok(bytes.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        self.0.snapshot().unwrap().write_to(&mut CallbackWriter(take)).unwrap();
    }

    pub(crate) fn compact_half(&self) {
        // This removes about half of the events.
        let revision = self.0.revision() / 4 * 3;
        self.apply_one(Request::Compact(CompactRequest { revision, physical: true }));
        assert!(self.0.wait_compacted(revision, Duration::from_secs(600)));
    }

    pub(crate) fn flush(&self) {
        self.0.flush().unwrap();
    }

    pub(crate) fn close(self) {
        self.0.close().unwrap();
    }
}
