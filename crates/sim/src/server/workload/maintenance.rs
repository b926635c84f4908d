//! Imports with revisions and manual alarms. Both make the cluster reject writes, so runs with them
//! use these clients instead of the ordinary ones.

use std::{collections::BTreeMap, ops::Range};

use kontiki::{Bytes, NodeId};
use kontiki_server::{
    HistoryHash,
    proto::{
        etcdserverpb::{self as pb, alarm_request::AlarmAction},
        kontikipb::{ImportAction, ImportRequest, ImportResponse},
        mvccpb::KeyValue,
    },
    simulation::Status,
};

use super::{kv, leases, operator};
use crate::server::{
    check::{Intent, Restriction},
    client::Client,
    coverage::Covered,
};

/// Repeatedly empties the cluster and imports a random history. Several importers compete, and each
/// abandons its import after an error.
pub(crate) async fn import(client: Client) {
    while client.is_active() {
        client.change_identity(80).await;
        drop(import_once(&client).await);
        client.pause(3_000).await;
    }
}

async fn import_once(client: &Client) -> Result<(), Status> {
    let found = get(client, client.any_member()).await?;
    let state = found.state.unwrap_or_default();
    if state.importer == 0 {
        let all = Bytes::from_static(b"\0");
        let delete = pb::DeleteRangeRequest { key: all.clone(), range_end: all, prev_kv: false };
        client.call(client.any_member(), Intent::Administer, delete).await?;
    }
    let lease = leases::grant(client, client.any_member(), 2).await?;
    let mut step = ImportRequest::default();
    (step.version, step.importer, step.reset) = (state.version, lease, true);
    // The probes fence off every version that was read before the faults ended.
    if !client.is_active() {
        return Ok(());
    }
    send(client, ImportAction::Begin, &mut step).await?;
    let (events, expected) = history(client, lease);
    let set_events = |step: &mut ImportRequest, range: Range<usize>| {
        step.events = events[range.clone()].to_vec();
        let flags = range.map(|at| follows_deletion(&events[..at], &events[at]));
        step.follows_deletion = flags.collect();
    };
    let mut rest = &events[..];
    while !rest.is_empty() {
        let count = usize::try_from(1 + client.below(4)).unwrap_or(1).min(rest.len());
        let end = events.len() - rest.len() + count;
        set_events(&mut step, end - count..end);
        rest = &rest[count..];
        let revision = step.events[count - 1].mod_revision;
        step.compact =
            client.percent(10) && rest.first().is_none_or(|next| revision < next.mod_revision);
        send(client, ImportAction::Write, &mut step).await?;
        // A resumed import repeats the events of its last revision.
        if client.percent(20) {
            set_events(&mut step, events.partition_point(|it| it.mod_revision < revision)..end);
            send(client, ImportAction::Write, &mut step).await?;
        }
        client.pause(300).await;
    }
    set_events(&mut step, 0..0);
    client.check(|model| model.check_imported(step.version, &expected, &events));
    drop(verify_history(client, step.version, &events).await);
    client.count(Covered::Import);
    send(client, ImportAction::Finish, &mut step).await
}

/// Checks the hash that a member computes for the `import` command.
async fn verify_history(client: &Client, version: u64, events: &[KeyValue]) -> Result<(), Status> {
    let mut request = ImportRequest::default();
    request.set_action(ImportAction::HashHistory);
    (request.start_revision, request.revision) =
        (client.pick(&[0, 4]), client.pick(&[8, i64::MAX]));
    let last = request.revision;
    let response = client.call(client.any_member(), Intent::Administer, request).await?;
    let mut hash = HistoryHash::default();
    let revisions = response.start_revision..=last;
    events.iter().filter(|it| revisions.contains(&it.mod_revision)).for_each(|it| hash.add(it));
    // Another importer may have taken over.
    if response.state.is_some_and(|it| it.version == version)
        && response.history_hash != hash.finish()
    {
        client.fail(format!("a member hashed another history than {events:?}"));
    }
    Ok(())
}

/// Whether the revision of `event` has already deleted its key.
fn follows_deletion(earlier: &[KeyValue], event: &KeyValue) -> bool {
    earlier
        .iter()
        .any(|it| it.version == 0 && (it.mod_revision, &it.key) == (event.mod_revision, &event.key))
}

/// Returns random events, and the keys that they leave. A revision can delete a key, put it, and
/// delete it again.
fn history(client: &Client, lease: i64) -> (Vec<KeyValue>, BTreeMap<Bytes, KeyValue>) {
    let (mut events, mut keys, mut revision) = (Vec::new(), BTreeMap::<Bytes, KeyValue>::new(), 1);
    for _ in 0..=client.below(8) {
        revision += client.pick(&[1, 1, 2, 5]);
        for key in ["a/0", "a/1", "b/0"].into_iter().filter(|_| client.percent(60)) {
            let mut event =
                KeyValue { key: key.into(), mod_revision: revision, ..KeyValue::default() };
            let mut previous = keys.remove(&event.key);
            let tombstone = event.clone();
            if client.percent(20) && previous.take().is_some() {
                events.push(tombstone.clone());
            } else if client.percent(25) {
                events.push(tombstone);
                continue;
            }
            (event.create_revision, event.version) =
                previous.map_or((revision, 1), |it| (it.create_revision, it.version + 1));
            (event.value, event.lease) =
                (client.nonce().to_string().into(), client.pick(&[0, lease]));
            events.push(event.clone());
            if client.percent(15) {
                events.push(tombstone);
            } else {
                keys.insert(event.key.clone(), event);
            }
        }
    }
    (events, keys)
}

async fn send(
    client: &Client,
    action: ImportAction,
    step: &mut ImportRequest,
) -> Result<(), Status> {
    step.set_action(action);
    let intent = Intent::Restrict(Restriction::Import, action != ImportAction::Finish);
    // The first attempt may still be applied later.
    if client.call(client.any_member(), intent.clone(), step.clone()).await.is_err() {
        client.call(client.any_member(), intent, step.clone()).await?;
    } else if client.percent(10) {
        // A proxy may repeat a request. Its version is stale, so the model expects no effect.
        drop(client.call(client.any_member(), intent, step.clone()).await);
    }
    step.version += 1;
    Ok(())
}

async fn get(client: &Client, member: NodeId) -> Result<ImportResponse, Status> {
    client.call(member, Intent::Administer, ImportRequest::default()).await
}

/// Reads, writes and takes backups, and raises an alarm now and then. The model checks that restrictions hold.
pub(crate) async fn interfere(client: Client) {
    while client.is_active() {
        client.change_identity(80).await;
        let member = client.any_member();
        if client.percent(10) {
            drop(set_alarm(&client, member, true).await);
        }
        let put = kv::put(&client, member, "a/0".into(), 0).await;
        if put.is_err_and(|status| status.message().contains("import is in progress")) {
            client.count(Covered::RestrictedWrite);
        }
        let read = if client.percent(25) {
            operator::download(&client, member).await.map(drop)
        } else {
            kv::range(&client, member, false).await
        };
        if read.is_err_and(|status| status.message().contains("import is in progress")) {
            client.count(Covered::RestrictedRead);
        }
        drop(set_alarm(&client, member, false).await);
        client.pause(2_000).await;
    }
}

async fn set_alarm(client: &Client, member: NodeId, is_raised: bool) -> Result<(), Status> {
    let action = if is_raised { AlarmAction::Activate } else { AlarmAction::Deactivate };
    let request = pb::AlarmRequest {
        action: action.into(),
        member_id: 7,
        alarm: pb::AlarmType::Nospace.into(),
    };
    client.call(member, Intent::Restrict(Restriction::Alarm, is_raised), request).await.map(drop)
}

/// Disarms the alarm and ends any import. This also invalidates import requests in flight.
pub(super) async fn lift_restrictions(client: &Client, member: NodeId) -> Result<(), Status> {
    set_alarm(client, member, false).await?;
    let mut finish = ImportRequest::default();
    finish.set_action(ImportAction::Finish);
    finish.version = get(client, member).await?.state.unwrap_or_default().version;
    client.call(member, Intent::Restrict(Restriction::Import, false), finish).await.map(drop)
}
