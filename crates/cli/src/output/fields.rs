//! `-w fields`: one `"Name" : value` pair per line.

use std::io::{self, Write};

use kontiki_server::proto::{
    etcdserverpb::{
        AlarmResponse, DeleteRangeResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse,
        MemberListResponse, PutResponse, RangeResponse, ResponseHeader, StatusResponse,
        WatchResponse,
    },
    mvccpb::KeyValue,
};

use super::{event_name, text::quoted};

pub(super) fn put(out: &mut dyn Write, answer: &PutResponse) -> io::Result<()> {
    header(out, answer.header.as_ref())?;
    answer.prev_kv.as_ref().map_or(Ok(()), |pair| key_value(out, "Prev", pair))
}

pub(super) fn get(out: &mut dyn Write, answer: &RangeResponse) -> io::Result<()> {
    header(out, answer.header.as_ref())?;
    answer.kvs.iter().try_for_each(|pair| key_value(out, "", pair))?;
    writeln!(out, "\"More\" : {}", answer.more)?;
    writeln!(out, "\"Count\" : {}", answer.count)
}

pub(super) fn del(out: &mut dyn Write, answer: &DeleteRangeResponse) -> io::Result<()> {
    header(out, answer.header.as_ref())?;
    writeln!(out, "\"Deleted\" : {}", answer.deleted)?;
    answer.prev_kvs.iter().try_for_each(|pair| key_value(out, "Prev", pair))
}

pub(super) fn watch(out: &mut dyn Write, answer: &WatchResponse) -> io::Result<()> {
    header(out, answer.header.as_ref())?;
    for event in &answer.events {
        writeln!(out, "\"Type\" : {}", event_name(event))?;
        event.prev_kv.as_ref().map_or(Ok(()), |pair| key_value(out, "Prev", pair))?;
        event.kv.as_ref().map_or(Ok(()), |pair| key_value(out, "", pair))?;
    }
    Ok(())
}

pub(super) fn lease(
    out: &mut dyn Write,
    of: Option<&ResponseHeader>,
    id: i64,
    ttl: i64,
) -> io::Result<()> {
    header(out, of)?;
    writeln!(out, "\"ID\" : {id}\n\"TTL\" : {ttl}")
}

pub(super) fn lease_time_to_live(
    out: &mut dyn Write,
    answer: &LeaseTimeToLiveResponse,
) -> io::Result<()> {
    lease(out, answer.header.as_ref(), answer.id, answer.ttl)?;
    writeln!(out, "\"GrantedTTL\" : {}", answer.granted_ttl)?;
    answer.keys.iter().try_for_each(|key| writeln!(out, "\"Key\" : {}", quoted(key)))
}

pub(super) fn leases(out: &mut dyn Write, answer: &LeaseLeasesResponse) -> io::Result<()> {
    header(out, answer.header.as_ref())?;
    answer.leases.iter().try_for_each(|lease| writeln!(out, "\"ID\" : {}", lease.id))
}

pub(super) fn status(out: &mut dyn Write, rows: &[(String, StatusResponse)]) -> io::Result<()> {
    for (endpoint, status) in rows {
        header(out, status.header.as_ref())?;
        writeln!(out, "\"Version\" : {}", quoted(status.version.as_bytes()))?;
        writeln!(out, "\"DBSize\" : {}", status.db_size)?;
        writeln!(out, "\"Leader\" : {}", status.leader)?;
        writeln!(out, "\"IsLearner\" : {}", status.is_learner)?;
        writeln!(out, "\"RaftIndex\" : {}", status.raft_index)?;
        writeln!(out, "\"RaftTerm\" : {}", status.raft_term)?;
        writeln!(out, "\"RaftAppliedIndex\" : {}", status.raft_applied_index)?;
        writeln!(out, "\"Errors\" : [{}]", status.errors.join(" "))?;
        writeln!(out, "\"Endpoint\" : {}", quoted(endpoint.as_bytes()))?;
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        writeln!(out, "\"StorageVersion\" : {}", quoted(status.storage_version.as_bytes()))?;
        writeln!(out, "\"DBSizeInUse\" : {}", status.db_size_in_use)?;
        writeln!(out, "\"DBSizeQuota\" : {}", status.db_size_quota)?;
        let target = quoted(downgrade.target_version.as_bytes());
        writeln!(out, "\"DowngradeTargetVersion\" : {target}")?;
        writeln!(out, "\"DowngradeEnabled\" : {}\n", downgrade.enabled)?;
    }
    Ok(())
}

pub(super) fn members(out: &mut dyn Write, answer: &MemberListResponse) -> io::Result<()> {
    header(out, answer.header.as_ref())?;
    for member in &answer.members {
        writeln!(out, "\"ID\" : {}", member.id)?;
        writeln!(out, "\"Name\" : {}", quoted(member.name.as_bytes()))?;
        for url in &member.peer_ur_ls {
            writeln!(out, "\"PeerURL\" : {}", quoted(url.as_bytes()))?;
        }
        for url in &member.client_ur_ls {
            writeln!(out, "\"ClientURL\" : {}", quoted(url.as_bytes()))?;
        }
        writeln!(out, "\"IsLearner\" : {}\n", member.is_learner)?;
    }
    Ok(())
}

pub(super) fn alarms(out: &mut dyn Write, answer: &AlarmResponse) -> io::Result<()> {
    header(out, answer.header.as_ref())?;
    for alarm in &answer.alarms {
        writeln!(out, "\"MemberID\" : {}", alarm.member_id)?;
        writeln!(out, "\"AlarmType\" : {}\n", quoted(alarm.alarm().as_str_name().as_bytes()))?;
    }
    Ok(())
}

pub(super) fn header(out: &mut dyn Write, header: Option<&ResponseHeader>) -> io::Result<()> {
    let Some(header) = header else { return Ok(()) };
    writeln!(out, "\"ClusterID\" : {}", header.cluster_id)?;
    writeln!(out, "\"MemberID\" : {}", header.member_id)?;
    writeln!(out, "\"Revision\" : {}", header.revision)?;
    writeln!(out, "\"RaftTerm\" : {}", header.raft_term)
}

fn key_value(out: &mut dyn Write, prefix: &str, pair: &KeyValue) -> io::Result<()> {
    writeln!(out, "\"{prefix}Key\" : {}", quoted(&pair.key))?;
    writeln!(out, "\"{prefix}CreateRevision\" : {}", pair.create_revision)?;
    writeln!(out, "\"{prefix}ModRevision\" : {}", pair.mod_revision)?;
    writeln!(out, "\"{prefix}Version\" : {}", pair.version)?;
    writeln!(out, "\"{prefix}Value\" : {}", quoted(&pair.value))?;
    writeln!(out, "\"{prefix}Lease\" : {}", pair.lease)
}
