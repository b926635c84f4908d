//! The operations of a benchmark.

use std::{cell::Cell, time::Instant};

use kontiki_server::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};

use super::{BenchArgs, Work, live};
use crate::{
    client::{Connection, describe},
    failure::Failure,
};

/// The key prefix, which is omitted if `--key-size` is too small for it.
const PREFIX: &str = "bench/";

/// The outcome of a successful operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Done {
    /// The operation had no conflict.
    Plainly,
    /// A compare-and-swap that lost against another client.
    AfterConflict,
}

/// The keys, the value and the operation of a benchmark.
pub(super) struct Workload {
    work: Work,
    keys: Vec<Vec<u8>>,
    value: Vec<u8>,
    /// The latest known revision of each key, for compare-and-swap.
    revisions: Vec<Cell<i64>>,
    range_limit: usize,
    reads_percent: u8,
    is_serializable: bool,
}

impl Workload {
    pub(super) fn new(args: &BenchArgs) -> Result<Self, Failure> {
        let digits = args.keys.to_string().len();
        if args.key_size < digits {
            return Err(Failure::usage(format!(
                "--key-size {} is too small: {} distinct keys require at least {digits} bytes",
                args.key_size, args.keys
            )));
        }
        let prefix = if PREFIX.len() + digits <= args.key_size { PREFIX } else { "" };
        if args.work == Work::Watch && prefix.is_empty() {
            let least = PREFIX.len() + digits;
            return Err(Failure::usage(format!(
                "--key-size must be at least {least} for the watch workload"
            )));
        }
        let width = args.key_size - prefix.len();
        let keys = (0..args.keys).map(|index| format!("{prefix}{index:0width$}").into_bytes());
        let range_limit = args.limit.min(args.keys);
        if args.work == Work::Range && range_limit == 0 {
            return Err(Failure::usage("--limit must be greater than 0"));
        }
        Ok(Self {
            work: args.work,
            keys: keys.collect(),
            value: (0..args.val_size).map(|_| fastrand::u8(..)).collect(),
            revisions: vec![Cell::new(0); args.keys],
            range_limit,
            reads_percent: args.reads,
            is_serializable: args.serializable,
        })
    }

    pub(super) fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Performs one operation on a random key. The error is the server's message, or describes an
    /// invalid response.
    pub(super) async fn operate(&self, kv: &mut Connection) -> Result<Done, String> {
        let index = fastrand::usize(..self.keys.len());
        match self.work {
            Work::Put => self.put(kv, index).await.map(|()| Done::Plainly),
            Work::Get => self.get(kv, index).await,
            Work::Mixed if fastrand::u8(..100) < self.reads_percent => self.get(kv, index).await,
            Work::Mixed => self.put(kv, index).await.map(|()| Done::Plainly),
            Work::Txn => self.swap(kv, index).await,
            Work::Range => self.range(kv).await,
            Work::Watch | Work::Lease | Work::Kubernetes => {
                unreachable!("the {} workload has its own driver", self.work.name())
            }
        }
    }

    /// The key prefix of the `watch` workload.
    pub(super) const fn prefix(&self) -> &'static [u8] {
        PREFIX.as_bytes()
    }

    /// Puts a watched key, with a timestamp in its value.
    pub(super) async fn put_stamped(
        &self,
        kv: &mut Connection,
        origin: Instant,
    ) -> Result<(), String> {
        let index = fastrand::usize(..self.keys.len());
        let mut value = self.value.clone();
        live::stamp(&mut value, origin);
        let request = PutRequest { value: value.into(), ..self.put_request(index) };
        kv.put(request).await.map(drop).map_err(|status| describe(&status))
    }

    pub(super) async fn put(&self, kv: &mut Connection, index: usize) -> Result<(), String> {
        let answer = kv.put(self.put_request(index)).await.map_err(|status| describe(&status))?;
        let revision = answer.header.map_or(0, |header| header.revision);
        if revision <= 0 {
            return Err("invalid response: missing revision".to_owned());
        }
        self.learn(index, revision);
        Ok(())
    }

    async fn get(&self, kv: &mut Connection, index: usize) -> Result<Done, String> {
        let answer = kv.range(self.read(index)).await.map_err(|status| describe(&status))?;
        match answer.kvs.as_slice() {
            [pair] if pair.value.len() == self.value.len() => Ok(Done::Plainly),
            // A lagging server may not have the latest keys yet.
            [] if self.is_serializable => Ok(Done::Plainly),
            _ => Err("invalid response: the value differs from the one written".to_owned()),
        }
    }

    async fn range(&self, kv: &mut Connection) -> Result<Done, String> {
        let first = fastrand::usize(..=self.keys.len() - self.range_limit);
        let limit = i64::try_from(self.range_limit).unwrap_or(i64::MAX);
        let from_key = RangeRequest { range_end: vec![0].into(), limit, ..self.read(first) };
        let answer = kv.range(from_key).await.map_err(|status| describe(&status))?;
        if answer.kvs.len() == self.range_limit || self.is_serializable {
            Ok(Done::Plainly)
        } else {
            Err("invalid response: too few keys".to_owned())
        }
    }

    /// Puts the key if its known revision is still current. Otherwise, records its new revision.
    async fn swap(&self, kv: &mut Connection, index: usize) -> Result<Done, String> {
        let known = self.revisions.get(index).map_or(0, Cell::get);
        let is_unchanged = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.key(index).into(),
            target_union: Some(TargetUnion::ModRevision(known)),
            ..Compare::default()
        };
        let op = |request| vec![RequestOp { request: Some(request) }];
        let read = RangeRequest { keys_only: true, serializable: false, ..self.read(index) };
        let txn = TxnRequest {
            compare: vec![is_unchanged],
            success: op(Request::RequestPut(self.put_request(index))),
            failure: op(Request::RequestRange(read)),
        };
        let answer = kv.txn(txn).await.map_err(|status| describe(&status))?;
        if answer.succeeded {
            self.learn(index, answer.header.map_or(0, |header| header.revision));
            return Ok(Done::Plainly);
        }
        match answer.responses.as_slice() {
            [ResponseOp { response: Some(Response::ResponseRange(now)) }, ..] => {
                self.learn(index, now.kvs.first().map_or(0, |pair| pair.mod_revision));
                Ok(Done::AfterConflict)
            }
            _ => {
                Err("invalid response: the transaction's failure branch returned no key".to_owned())
            }
        }
    }

    fn key(&self, index: usize) -> Vec<u8> {
        self.keys.get(index).cloned().unwrap_or_default()
    }

    fn learn(&self, index: usize, revision: i64) {
        if let Some(known) = self.revisions.get(index) {
            known.set(known.get().max(revision));
        }
    }

    fn put_request(&self, index: usize) -> PutRequest {
        let (key, value) = (self.key(index).into(), self.value.clone().into());
        PutRequest { key, value, ..PutRequest::default() }
    }

    fn read(&self, index: usize) -> RangeRequest {
        RangeRequest {
            key: self.key(index).into(),
            serializable: self.is_serializable,
            ..RangeRequest::default()
        }
    }
}
