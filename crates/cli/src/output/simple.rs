//! `-w simple`: raw keys and values on lines of their own.

use std::io::{self, Write};

use kontiki_server::proto::{
    etcdserverpb::{
        AlarmResponse, DeleteRangeResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse,
        PutResponse, RangeResponse, WatchResponse,
    },
    mvccpb::KeyValue,
};

use super::{event_name, visible};

pub(super) fn put(out: &mut dyn Write, answer: &PutResponse, hex: bool) -> io::Result<()> {
    writeln!(out, "OK")?;
    answer.prev_kv.as_ref().map_or(Ok(()), |pair| key_value(out, pair, hex))
}

pub(super) fn get(out: &mut dyn Write, answer: &RangeResponse, hex: bool) -> io::Result<()> {
    answer.kvs.iter().try_for_each(|pair| key_value(out, pair, hex))
}

pub(super) fn values(out: &mut dyn Write, answer: &RangeResponse, hex: bool) -> io::Result<()> {
    answer.kvs.iter().try_for_each(|pair| line(out, &pair.value, hex))
}

pub(super) fn del(out: &mut dyn Write, answer: &DeleteRangeResponse, hex: bool) -> io::Result<()> {
    writeln!(out, "{}", answer.deleted)?;
    answer.prev_kvs.iter().try_for_each(|pair| key_value(out, pair, hex))
}

pub(super) fn watch(out: &mut dyn Write, answer: &WatchResponse, hex: bool) -> io::Result<()> {
    if answer.events.is_empty() {
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        return writeln!(out, "progress notify: {revision}");
    }
    for event in &answer.events {
        writeln!(out, "{}", event_name(event))?;
        let pairs = event.prev_kv.iter().chain(&event.kv);
        pairs.into_iter().try_for_each(|pair| key_value(out, pair, hex))?;
    }
    Ok(())
}

pub(super) fn lease_time_to_live(
    out: &mut dyn Write,
    answer: &LeaseTimeToLiveResponse,
    has_keys: bool,
) -> io::Result<()> {
    let LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = answer;
    if *ttl < 0 {
        return writeln!(out, "lease {id:016x} already expired");
    }
    write!(out, "lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)")?;
    if has_keys {
        let keys: Vec<_> = keys.iter().map(visible).collect();
        write!(out, ", attached keys([{}])", keys.join(" "))?;
    }
    writeln!(out)
}

pub(super) fn leases(out: &mut dyn Write, answer: &LeaseLeasesResponse) -> io::Result<()> {
    writeln!(out, "found {} leases", answer.leases.len())?;
    answer.leases.iter().try_for_each(|lease| writeln!(out, "{:016x}", lease.id))
}

/// Each line has a trailing space, because Go prints a protobuf message that way.
pub(super) fn alarms(out: &mut dyn Write, answer: &AlarmResponse) -> io::Result<()> {
    answer.alarms.iter().try_for_each(|alarm| {
        writeln!(out, "memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())
    })
}

fn key_value(out: &mut dyn Write, pair: &KeyValue, hex: bool) -> io::Result<()> {
    line(out, &pair.key, hex)?;
    line(out, &pair.value, hex)
}

fn line(out: &mut dyn Write, bytes: &[u8], hex: bool) -> io::Result<()> {
    if hex {
        bytes.iter().try_for_each(|byte| write!(out, "\\x{byte:02x}"))?;
    } else {
        out.write_all(bytes)?;
    }
    writeln!(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_lease_cannot_control_the_terminal() {
        let keys = vec!["größe".into(), "\x1b[2J\n".into()];
        let answer = LeaseTimeToLiveResponse { keys, ..LeaseTimeToLiveResponse::default() };
        let mut out = Vec::new();
        lease_time_to_live(&mut out, &answer, true).unwrap();
        let out = String::from_utf8(out).unwrap();
        assert!(out.ends_with("attached keys([größe \\x1b[2J\\n])\n"), "{out}");
    }
}
