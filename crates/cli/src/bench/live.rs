//! The streaming workloads: watches and lease renewals.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use kontiki_server::proto::etcdserverpb::{
    self as pb, watch_create_request::FilterType, watch_request::RequestUnion,
};
use tokio::sync::mpsc;

use super::{
    BACK_OFF, BenchArgs, Recorder, measure,
    tally::Tally,
    work::{Done, Workload},
};
use crate::client::{Connection, describe};

/// The TTL in seconds, which limits how long a lease outlives the benchmark.
const LEASE_TTL: i64 = 60;

/// The length of the timestamp at the start of a value.
const STAMP_LEN: usize = 16;

/// Stores the current time in a value, so that a watcher can compute the event's latency.
pub(super) fn stamp(value: &mut Vec<u8>, origin: Instant) {
    let micros = format!("{:0>STAMP_LEN$}", origin.elapsed().as_micros());
    value.resize(value.len().max(STAMP_LEN), b'.');
    value.splice(..STAMP_LEN, micros.into_bytes());
}

pub(super) fn stamped_at(value: &[u8], origin: Instant) -> Option<Instant> {
    let digits = str::from_utf8(value.get(..STAMP_LEN)?).ok()?;
    Some(origin + Duration::from_micros(digits.parse().ok()?))
}

/// A request for all events of keys with a prefix. Revision 0 starts at the next write.
pub(super) fn watch_request(prefix: &[u8], prev_kv: bool, start_revision: i64) -> pb::WatchRequest {
    let mut range_end = prefix.to_vec();
    if let Some(last) = range_end.last_mut() {
        *last += 1; // prefixes here end in a slash
    }
    let create = pb::WatchCreateRequest {
        key: prefix.to_vec().into(),
        range_end: range_end.into(),
        start_revision,
        prev_kv,
        progress_notify: prev_kv,
        filters: vec![FilterType::Nodelete.into()],
        ..pb::WatchCreateRequest::default()
    };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// `bench watch`: measures the latency from each put to its delivery at every watcher.
pub(super) async fn measure_watchers(
    args: &BenchArgs,
    workload: &Rc<Workload>,
    connections: &[Connection],
) -> Tally {
    let origin = Instant::now();
    measure(args, |recorder, set| {
        for connection in connections.iter().cycle().take(args.watchers) {
            let (connection, recorder) = (connection.clone(), recorder.clone());
            let prefix = workload.prefix();
            set.spawn_local(async move {
                let Err(error) = follow(connection, prefix, origin, &recorder).await;
                recorder.add(Instant::now(), Err(error));
            });
        }
        for connection in connections.iter().cycle().take(args.clients) {
            let (mut kv, workload) = (connection.clone(), Rc::clone(workload));
            let recorder = recorder.clone();
            set.spawn_local(async move {
                loop {
                    if let Err(error) = workload.put_stamped(&mut kv, origin).await {
                        recorder.add(Instant::now(), Err(error));
                        tokio::time::sleep(BACK_OFF).await;
                    }
                }
            });
        }
    })
    .await
}

async fn follow(
    mut connection: Connection,
    prefix: &[u8],
    origin: Instant,
    recorder: &Recorder,
) -> Result<std::convert::Infallible, String> {
    let opened = connection.watch(watch_request(prefix, false, 0)).await;
    let mut events = opened.map_err(|status| describe(&status))?;
    loop {
        let answer = events.message().await.map_err(|status| describe(&status))?;
        let answer = answer.filter(|answer| !answer.canceled).ok_or("a watcher was canceled")?;
        for event in answer.events {
            let value = event.kv.map(|pair| pair.value).unwrap_or_default();
            if let Some(written) = stamped_at(&value, origin) {
                recorder.add(written, Ok(Done::Plainly));
            }
        }
    }
}

/// `bench lease`: each client repeatedly renews its own lease.
pub(super) async fn measure_leases(args: &BenchArgs, connections: &[Connection]) -> Tally {
    measure(args, |recorder, set| {
        for connection in connections.iter().cycle().take(args.clients) {
            let (connection, recorder) = (connection.clone(), recorder.clone());
            set.spawn_local(async move {
                loop {
                    let Err(error) = renew(connection.clone(), &recorder).await;
                    recorder.add(Instant::now(), Err(error));
                    tokio::time::sleep(BACK_OFF).await;
                }
            });
        }
    })
    .await
}

async fn renew(
    mut connection: Connection,
    recorder: &Recorder,
) -> Result<std::convert::Infallible, String> {
    let grant = pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
    let id = connection.lease_grant(grant).await.map_err(|status| describe(&status))?.id;
    let (requests, received) = mpsc::channel(1);
    let ask = async || {
        let sent = requests.send(pb::LeaseKeepAliveRequest { id }).await;
        sent.map_err(|_| "the keepalive stream was closed".to_owned())
    };
    let mut started = Instant::now();
    ask().await?;
    let answers = connection.keep_leases_alive(received).await;
    let mut answers = answers.map_err(|status| describe(&status))?;
    loop {
        let answer = answers.message().await.map_err(|status| describe(&status))?;
        if answer.is_none_or(|answer| answer.ttl <= 0) {
            return Err("a lease expired or was revoked".to_owned());
        }
        recorder.add(started, Ok(Done::Plainly));
        started = Instant::now();
        ask().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_carries_its_timestamp() {
        let origin = Instant::now() - Duration::from_secs(7);
        for length in [0, 300] {
            let mut value = vec![b'v'; length];
            stamp(&mut value, origin);
            assert_eq!(value.len(), length.max(STAMP_LEN));
            let age = stamped_at(&value, origin).unwrap().elapsed();
            assert!(age < Duration::from_secs(1), "{age:?}");
        }
        assert_eq!(stamped_at(b"0123", origin), None);
        assert_eq!(stamped_at(&[b'x'; 300], origin), None);
    }
}
