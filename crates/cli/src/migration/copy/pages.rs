//! Reads a prefix in key order at one revision, keeping only a few pages in memory.

use std::rc::Rc;

use kontiki_server::proto::{etcdserverpb as pb, mvccpb::KeyValue};
use tokio::{sync::mpsc, task, time::Instant};
use tonic::{Code, Status};

use super::side::Side;
use crate::{client::retry::is_transient, key_range::prefix_end};

/// The target size of a page.
const PAGE_BYTES: usize = 4 << 20;

/// etcd counts all remaining keys for each page, so small pages are slow. Large pages risk using
/// too much memory, because value sizes are not known in advance.
const PAGE_KEYS: i64 = 2000;

/// The number of keys in the first page.
const FIRST_KEYS: i64 = 100;

pub(crate) struct Pages {
    /// The revision of all pairs.
    pub(crate) revision: i64,
    /// The total number of pairs.
    pub(crate) count: i64,
    pages: mpsc::Receiver<Result<Vec<KeyValue>, Status>>,
    page: std::vec::IntoIter<KeyValue>,
    /// A key to skip.
    without: Vec<u8>,
}

impl Pages {
    /// Defaults to the latest revision.
    pub(crate) async fn open(
        side: &Rc<Side>,
        prefix: &[u8],
        revision: i64,
        without: Vec<u8>,
    ) -> Result<Self, Status> {
        let first = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
        let mut request = pb::RangeRequest {
            key: first.into(),
            range_end: prefix_end(prefix).into(),
            revision,
            count_only: true,
            ..pb::RangeRequest::default()
        };
        let counted = side.ask(async |server| side.read(server, &request).await).await?;
        if revision == 0 {
            request.revision = counted.header.unwrap_or_default().revision;
        }
        request.count_only = false;
        let revision = request.revision;
        let (sender, pages) = mpsc::channel(1);
        if 0 < counted.count {
            let side = Rc::clone(side);
            task::spawn_local(async move {
                if let Err(status) = read(&side, request, &sender).await {
                    // The reader may have been dropped.
                    drop(sender.send(Err(status)).await);
                }
            });
        }
        Ok(Self { revision, count: counted.count, pages, page: Vec::new().into_iter(), without })
    }

    pub(crate) fn none() -> Self {
        let (_, pages) = mpsc::channel(1);
        Self { revision: 0, count: 0, pages, page: Vec::new().into_iter(), without: Vec::new() }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<KeyValue>, Status> {
        loop {
            match self.page.next() {
                Some(pair) if pair.key[..] == self.without[..] => {}
                Some(pair) => return Ok(Some(pair)),
                None => match self.pages.recv().await {
                    Some(page) => self.page = page?.into_iter(),
                    None => return Ok(None),
                },
            }
        }
    }
}

type Sender = mpsc::Sender<Result<Vec<KeyValue>, Status>>;

/// Sends all pages. An etcd 3.7 server streams them.
async fn read(side: &Side, mut request: pb::RangeRequest, to: &Sender) -> Result<(), Status> {
    let mut began = Instant::now();
    loop {
        let generation = side.server().1;
        let first = request.key.clone();
        match stream(side, &mut request, to).await {
            Err(status) if status.code() == Code::Unimplemented => break,
            Err(status) if is_transient(&status) => {
                if request.key != first {
                    began = Instant::now();
                }
                side.reconnect(generation, began, status).await?;
            }
            done => return done,
        }
    }
    request.limit = FIRST_KEYS;
    while page(side, &mut request, to).await? {}
    Ok(())
}

async fn stream(side: &Side, request: &mut pb::RangeRequest, to: &Sender) -> Result<(), Status> {
    let mut server = side.server().0;
    let read = side.prepare_read(&mut server, request).await?;
    let mut answers = server.range_stream(read).await?;
    while let Some(answer) = answers.message().await? {
        let pairs = answer.range_response.unwrap_or_default().kvs;
        if !send(request, pairs, to).await {
            break;
        }
    }
    Ok(())
}

/// Sends one page. Returns `false` after the last one.
async fn page(side: &Side, request: &mut pb::RangeRequest, to: &Sender) -> Result<bool, Status> {
    let read = side.ask(async |server| side.read(server.with_small_responses(), request).await);
    let answer = match read.await {
        Err(status) if status.message().contains("larger than") || is_too_large(&status) => {
            if request.limit == 1 {
                return Err(status);
            }
            request.limit /= 2;
            return Ok(true);
        }
        answer => answer?,
    };
    let bytes: usize = answer.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
    let fitting = request.limit.saturating_mul(i64::try_from(PAGE_BYTES).unwrap_or(i64::MAX))
        / i64::try_from(bytes).unwrap_or(i64::MAX).max(1);
    request.limit = fitting.clamp(1, PAGE_KEYS.min(request.limit * 4));
    Ok(send(request, answer.kvs, to).await && answer.more)
}

fn is_too_large(status: &Status) -> bool {
    status.message().contains("message length too large")
}

/// Forwards pairs and advances the request past them. Returns false if the reader is gone.
async fn send(request: &mut pb::RangeRequest, pairs: Vec<KeyValue>, to: &Sender) -> bool {
    let Some(last) = pairs.last() else { return true };
    request.key = [&last.key[..], &[0]].concat().into();
    to.send(Ok(pairs)).await.is_ok()
}
