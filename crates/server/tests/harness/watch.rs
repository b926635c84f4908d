//! Requests and response summaries for the tests of the `Watch` service.

use kontiki_server::proto::{
    etcdserverpb as pb,
    mvccpb::{Event, event::EventType},
};

use super::client::Client;

pub(crate) async fn put(client: &mut Client, key: &'static str, value: &'static str) -> i64 {
    let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    let answer: pb::PutResponse = client.ask("KV/Put", put).await.expect("the put succeeds");
    answer.header.expect("a header").revision
}

pub(crate) fn on(key: &'static str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), ..Default::default() }
}

/// All keys that begin with `a`.
pub(crate) fn on_a() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { range_end: "b".into(), ..on("a") }
}

/// Summarizes a response: the watch ID, and each event's type, key, value and previous value.
pub(crate) fn told(response: &pb::WatchResponse) -> (i64, Vec<String>) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let event = |event: &Event| {
        let kv = event.kv.as_ref().expect("an event has a key");
        let kind = if event.r#type() == EventType::Put { "put" } else { "del" };
        let before = event.prev_kv.as_ref().map(|kv| format!(" was {}", text(&kv.value)));
        format!("{kind} {}={}{}", text(&kv.key), text(&kv.value), before.unwrap_or_default())
    };
    (response.watch_id, response.events.iter().map(event).collect())
}
