//! The service `Cluster`: who the members are, and changes of them.
//!
//! A server that is added is a learner first, whatever was asked for, and becomes a voter by
//! itself once it has caught up: one that cannot be reached never counts, so adding it costs
//! the cluster nothing. A change may be asked of any member. While another one is under way it
//! waits; it is planned on the membership in force, and planned anew when that has changed
//! meanwhile. Whether the voters that remain are there is for the leader to find out.

use std::collections::BTreeSet;

use kontiki::{Change, ChangeSet, ProposeError, Rejection};

use crate::{
    api::access::{Admitted, Permit},
    config,
    proto::{etcdserverpb as pb, kontikipb},
    state::{
        members::{self, Member},
        service::Service,
    },
    status::{self, Failure, Refusal},
};

/// As many learners may wait to be promoted by hand: etcd's `--max-learners`.
const LEARNERS_MAX: usize = 1;

/// `Cluster.MemberList`. The revision of its header is unset, as in etcd.
pub(crate) async fn member_list(
    service: &Service,
    _: Admitted<pb::MemberListRequest>,
) -> Result<pb::MemberListResponse, Failure> {
    let header = Some(service.header(0));
    Ok(pb::MemberListResponse { header, members: service.registry.list() })
}

/// `Cluster.MemberAdd`.
pub(crate) async fn member_add(
    service: &Service,
    call: Admitted<pb::MemberAddRequest>,
) -> Result<pb::MemberAddResponse, Failure> {
    let pb::MemberAddRequest { peer_ur_ls, is_learner } = call.message;
    let peer_urls = checked_urls(&peer_ur_ls)?;
    let newcomer = service.registry.newcomer(peer_urls, service.env.unix_time());
    let members = change(service, &call.permit, |members| {
        refuse_used(members, &newcomer.peer_urls, None)?;
        if is_learner && LEARNERS_MAX <= members.iter().filter(|member| member.waits).count() {
            return Err(Refusal::TooManyLearners.into());
        }
        Ok(Change::AddLearner {
            address: members::address(&newcomer.peer_urls),
            context: service.registry.record(&newcomer),
            auto_promote: !is_learner,
        })
    })
    .await?;
    tracing::info!(id = %format_args!("{:x}", newcomer.id), peer_urls = ?newcomer.peer_urls,
        "added a member, as a learner");
    Ok(added(service, &newcomer, &members))
}

/// `Cluster.MemberReplace` of our own service: a new server takes the place of a member, in one
/// step, once it has caught up.
pub(crate) async fn member_replace(
    service: &Service,
    call: Admitted<kontikipb::MemberReplaceRequest>,
) -> Result<pb::MemberAddResponse, Failure> {
    let kontikipb::MemberReplaceRequest { id, peer_urls } = call.message;
    let peer_urls = if peer_urls.is_empty() {
        service.registry.member(id).ok_or(Refusal::MemberNotFound)?.peer_urls
    } else {
        checked_urls(&peer_urls)?
    };
    let newcomer = service.registry.newcomer(peer_urls, service.env.unix_time());
    let members = change(service, &call.permit, |members| {
        let old = found(members, id)?;
        if let Some(other) = members.iter().find(|member| member.replaces == Some(old.node)) {
            return Err(status::replaced_already(id, other.id, &other.peer_urls).into());
        }
        refuse_used(members, &newcomer.peer_urls, Some(id))?;
        Ok(Change::Replace {
            old: old.node,
            address: members::address(&newcomer.peer_urls),
            context: service.registry.record(&newcomer),
        })
    })
    .await?;
    tracing::info!(id = %format_args!("{:x}", newcomer.id), old = %format_args!("{id:x}"),
        "added a member that replaces another");
    Ok(added(service, &newcomer, &members))
}

fn added(service: &Service, newcomer: &Member, members: &[Member]) -> pb::MemberAddResponse {
    let members = service.registry.shown(members);
    pb::MemberAddResponse {
        header: Some(service.header(0)),
        member: members.iter().find(|member| member.id == newcomer.id).cloned(),
        members,
    }
}

/// `Cluster.MemberRemove`.
pub(crate) async fn member_remove(
    service: &Service,
    call: Admitted<pb::MemberRemoveRequest>,
) -> Result<pb::MemberRemoveResponse, Failure> {
    let id = call.message.id;
    let members =
        change(service, &call.permit, |members| Ok(Change::Remove(found(members, id)?.node)))
            .await?;
    tracing::info!(id = %format_args!("{id:x}"), "removed a member");
    let header = Some(service.header(0));
    Ok(pb::MemberRemoveResponse { header, members: service.registry.shown(&members) })
}

/// `Cluster.MemberUpdate`: where the others find a member.
pub(crate) async fn member_update(
    service: &Service,
    call: Admitted<pb::MemberUpdateRequest>,
) -> Result<pb::MemberUpdateResponse, Failure> {
    let pb::MemberUpdateRequest { id, peer_ur_ls } = call.message;
    let peer_urls = checked_urls(&peer_ur_ls)?;
    let members = change(service, &call.permit, |members| {
        let member = found(members, id)?;
        refuse_used(members, &peer_urls, Some(id))?;
        Ok(service.registry.update(&Member { peer_urls: peer_urls.clone(), ..member.clone() }))
    })
    .await?;
    let header = Some(service.header(0));
    Ok(pb::MemberUpdateResponse { header, members: service.registry.shown(&members) })
}

/// `Cluster.MemberPromote`.
pub(crate) async fn member_promote(
    service: &Service,
    call: Admitted<pb::MemberPromoteRequest>,
) -> Result<pb::MemberPromoteResponse, Failure> {
    let id = call.message.id;
    let members = change(service, &call.permit, |members| {
        let member = found(members, id)?;
        if !member.is_learner {
            return Err(Refusal::MemberNotLearner.into());
        }
        Ok(Change::Promote(member.node))
    })
    .await?;
    let header = Some(service.header(0));
    Ok(pb::MemberPromoteResponse { header, members: service.registry.shown(&members) })
}

/// Has a member write down who it is, and what the log does not say of the others: from then on
/// the log knows everyone. Raises the feature level of the cluster if that is due.
pub(crate) async fn publish(service: &Service) -> Result<(), Failure> {
    let plan = |members: &[Member]| Ok(service.registry.unpublished(members));
    change_all(service, plan).await.map(drop)
}

/// Makes one change for a client. Each attempt is authorized after its read barrier.
async fn change(
    service: &Service,
    permit: &Permit,
    plan: impl Fn(&[Member]) -> Result<Change, Failure>,
) -> Result<Vec<Member>, Failure> {
    change_all(service, |members| {
        permit.recheck(service)?;
        Ok(vec![plan(members)?])
    })
    .await
}

/// Carries out what `plan` makes of the members, together with the records that are missing.
/// Returns who they are then.
pub(crate) async fn change_all(
    service: &Service,
    plan: impl Fn(&[Member]) -> Result<Vec<Change>, Failure>,
) -> Result<Vec<Member>, Failure> {
    let began = service.env.now();
    loop {
        // Behind it this server knows every change that was decided before.
        service.raft.read_barrier().await?;
        let status = service.raft.status().await?;
        let members = service.registry.read(&status.membership);
        let mut changes = service.registry.unrecorded(&members);
        changes.extend(plan(&members)?);
        if changes.is_empty() {
            return Ok(members);
        }
        let change = ChangeSet { changes, expect: Some(status.last) };
        match service.raft.change_membership(change).await {
            Ok(membership) => {
                service.registry.follow_change(&status.membership, &membership);
                return Ok(service.registry.read(&membership));
            }
            // Another change came in between: see what is left to do.
            Err(ProposeError::Rejected(Rejection::MembershipChanged { .. }))
                if service.env.now() - began < service.settings.timing.request_timeout => {}
            Err(error) => return Err(status::of_change(error)),
        }
    }
}

fn found(members: &[Member], id: u64) -> Result<&Member, Failure> {
    let member = members.iter().find(|member| member.id == id);
    member.ok_or_else(|| Refusal::MemberNotFound.into())
}

/// Peer URLs that a member can be reached at. The first error is etcd's, whatever is wrong.
fn checked_urls(urls: &[String]) -> Result<Vec<String>, Failure> {
    let are_urls = urls.iter().all(|url| config::host_and_port(url).is_ok());
    let distinct: BTreeSet<&String> = urls.iter().collect();
    if urls.is_empty() || !are_urls || distinct.len() != urls.len() {
        return Err(Refusal::InvalidMemberUrls.into());
    }
    if 1 < urls.len() {
        return Err(status::one_peer_url().into());
    }
    Ok(members::canonical(urls))
}

/// Refuses URLs at which another member than `except` is.
fn refuse_used(members: &[Member], urls: &[String], except: Option<u64>) -> Result<(), Failure> {
    let others = members.iter().filter(|member| Some(member.id) != except);
    // A host is the same in capitals.
    let is_taken = |used: &String| urls.iter().any(|url| url.eq_ignore_ascii_case(used));
    if others.flat_map(|member| &member.peer_urls).any(is_taken) {
        return Err(Refusal::PeerUrlsExist.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cases that were tried on an etcd.
    #[test]
    fn peer_urls_are_checked_as_in_etcd() {
        let bad: [&[&str]; 8] = [
            &[],
            &["badurl"],
            &["http://h"],
            &["http://h:1/path"],
            &["ftp://h:1"],
            &["h:1"],
            &["http://h:1", "x"],
            &["http://h:1", "http://h:1"],
        ];
        for urls in bad {
            let urls: Vec<String> = urls.iter().map(|&url| url.to_owned()).collect();
            let Failure(status) = checked_urls(&urls).unwrap_err();
            assert_eq!(status.message(), "etcdserver: given member URLs are invalid", "{urls:?}");
        }
        let good = ["http://h:1/".to_owned()];
        assert_eq!(checked_urls(&good).unwrap(), ["http://h:1"]);
    }
}
