//! The `Cluster` service: listing and changing members.
//!
//! Every new member starts as a learner, so adding an unreachable server does not affect the
//! quorum. Unless it was explicitly added as a learner, it is promoted automatically once it has
//! caught up.
//!
//! Any member accepts changes. A change waits for the one in progress, and is replanned if the
//! membership changes concurrently. The leader checks that the remaining voters work.

use std::collections::BTreeSet;

use kontiki::{Change, ChangeError, ChangeSet, ProposeError, Rejection};

use crate::{
    api::{
        access::{Admitted, Permit},
        raft_status,
    },
    config,
    proto::{etcdserverpb as pb, kontikipb},
    state::{
        members::{self, Member},
        service::Service,
    },
    status::{self, Failure, Refusal},
};

/// The longest name of a witness, which every membership entry repeats.
const NAME_BYTES_MAX: usize = 255;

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
    add(service, &call.permit, newcomer, is_learner).await
}

/// `kontikipb.Cluster.WitnessAdd`. It is a separate method because etcd would ignore a new field
/// of `MemberAdd`, and add a data node.
pub(crate) async fn witness_add(
    service: &Service,
    call: Admitted<kontikipb::WitnessAddRequest>,
) -> Result<pb::MemberAddResponse, Failure> {
    let kontikipb::WitnessAddRequest { name, peer_urls } = call.message;
    let peer_urls = checked_urls(&peer_urls)?;
    let newcomer = service.registry.newcomer(peer_urls, service.env.unix_time());
    add(service, &call.permit, into_witness(newcomer, name)?, false).await
}

/// A witness cannot announce its name, so its first record includes it.
fn into_witness(newcomer: Member, name: String) -> Result<Member, Failure> {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains([',', '=']) {
        return Err(status::invalid_witness_name(NAME_BYTES_MAX).into());
    }
    Ok(Member { name, is_witness: true, ..newcomer })
}

async fn add(
    service: &Service,
    permit: &Permit,
    newcomer: Member,
    is_learner: bool,
) -> Result<pb::MemberAddResponse, Failure> {
    let members = change(service, permit, |members| {
        reject_used_urls(members, &newcomer.peer_urls, None)?;
        reject_early_change(service, members)?;
        let learners = members.iter().filter(|member| member.waits).count();
        if !is_learner {
            reject_extra_voter(members, newcomer.id)?;
        } else if service.settings.limits.learners_max <= learners {
            return Err(Refusal::TooManyLearners.into());
        }
        Ok(Change::AddLearner {
            address: members::address(&newcomer.peer_urls),
            context: service.registry.record(&newcomer),
            auto_promote: !is_learner,
        })
    })
    .await?;
    tracing::info!(id = %format_args!("{:x}", newcomer.id), peer_urls = newcomer.peer_urls.join(","),
        "added member as a learner");
    let mut response = added(service, &newcomer, &members);
    // The response reports the requested role. etcdctl prints it, and scripts match that output.
    let listed = response.members.iter_mut().filter(|member| member.id == newcomer.id);
    listed.chain(&mut response.member).for_each(|member| member.is_learner = is_learner);
    Ok(response)
}

/// `kontikipb.Cluster.MemberReplace`: adds a server that atomically replaces a member once it has
/// caught up. A witness is replaced by a witness.
pub(crate) async fn member_replace(
    service: &Service,
    call: Admitted<kontikipb::MemberReplaceRequest>,
) -> Result<pb::MemberAddResponse, Failure> {
    let kontikipb::MemberReplaceRequest { id, peer_urls, name } = call.message;
    let peer_urls = if peer_urls.is_empty() {
        service.registry.member(id).ok_or(Refusal::MemberNotFound)?.peer_urls
    } else {
        checked_urls(&peer_urls)?
    };
    let newcomer = service.registry.newcomer(peer_urls, service.env.unix_time());
    let members = change(service, &call.permit, |members| {
        let old = find_member(members, id)?;
        if let Some(other) = members.iter().find(|member| member.replaces == Some(old.node)) {
            return Err(status::replaced_already(id, other.id, &other.peer_urls).into());
        }
        reject_used_urls(members, &newcomer.peer_urls, Some(id))?;
        let mut newcomer = newcomer.clone();
        if old.is_witness {
            let name = if name.is_empty() { &old.name } else { &name };
            newcomer = into_witness(newcomer, name.clone())?;
        }
        Ok(Change::Replace {
            old: old.node,
            address: members::address(&newcomer.peer_urls),
            context: service.registry.record(&newcomer),
        })
    })
    .await?;
    tracing::info!(id = %format_args!("{:x}", newcomer.id), old = %format_args!("{id:x}"),
        "added replacement member");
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
    let members = change(service, &call.permit, |members| {
        let member = find_member(members, id)?;
        if !member.is_learner {
            reject_early_change(service, members)?;
        }
        Ok(Change::Remove(member.node))
    })
    .await?;
    tracing::info!(id = %format_args!("{id:x}"), "removed member");
    let header = Some(service.header(0));
    Ok(pb::MemberRemoveResponse { header, members: service.registry.shown(&members) })
}

/// `Cluster.MemberUpdate`: changes a member's peer URLs.
pub(crate) async fn member_update(
    service: &Service,
    call: Admitted<pb::MemberUpdateRequest>,
) -> Result<pb::MemberUpdateResponse, Failure> {
    let pb::MemberUpdateRequest { id, peer_ur_ls } = call.message;
    let peer_urls = checked_urls(&peer_ur_ls)?;
    let members = change(service, &call.permit, |members| {
        let member = find_member(members, id)?;
        reject_used_urls(members, &peer_urls, Some(id))?;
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
        let member = find_member(members, id)?;
        if !service.registry.is_shown_as_learner(member) {
            return Err(Refusal::MemberNotLearner.into());
        }
        reject_extra_voter(members, id)?;
        Ok(Change::Promote(member.node))
    })
    .await?;
    let header = Some(service.header(0));
    Ok(pb::MemberPromoteResponse { header, members: service.registry.shown(&members) })
}

/// Publishes this member's record and any missing peer records to the log. Also raises the
/// cluster's feature level if possible.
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

/// Commits the changes returned by `plan`, together with any missing member records. Returns the
/// resulting members.
pub(crate) async fn change_all(
    service: &Service,
    plan: impl Fn(&[Member]) -> Result<Vec<Change>, Failure>,
) -> Result<Vec<Member>, Failure> {
    let began = service.env.now();
    loop {
        // The barrier makes all previously committed changes visible.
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
            Err(ProposeError::Rejected(Rejection::InvalidChange(ChangeError::Empty))) => {
                return Ok(members);
            }
            // The membership changed concurrently, so replan.
            Err(ProposeError::Rejected(Rejection::MembershipChanged { .. }))
                if service.env.now() - began < service.settings.timing.request_timeout => {}
            Err(ProposeError::Rejected(Rejection::NoQuorum)) => {
                return Err(unhealthy(service).await);
            }
            Err(error) => return Err(status::of_change(error)),
        }
    }
}

/// Explains why too few voters would work after a change. Unreachable members get etcd's exact error,
/// which clients match.
async fn unhealthy(service: &Service) -> Failure {
    let health = service.raft.status().await.ok().and_then(|status| status.health);
    match health.and_then(|health| raft_status::voter_problems(&service.registry, &health)) {
        Some(problems) => status::unhealthy_because(&problems).into(),
        None => Refusal::Unhealthy.into(),
    }
}

/// Applies `--membership-change-delay`. etcd counts a peer towards the quorum of a change only
/// after 5 s of connection. Safety does not depend on this, because the leader checks the quorum.
fn reject_early_change(service: &Service, members: &[Member]) -> Result<(), Failure> {
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if 1 < voters && service.uptime() < service.settings.timing.membership_change_delay {
        return Err(Refusal::Unhealthy.into());
    }
    Ok(())
}

/// Rejects making `id` a voter if the other voters, including those that await automatic promotion,
/// reach the limit. A replacement takes the vote of an existing member.
fn reject_extra_voter(members: &[Member], id: u64) -> Result<(), Failure> {
    let is_voter = |member: &&Member| member.id != id && !member.waits && member.replaces.is_none();
    if config::VOTERS_MAX <= members.iter().filter(is_voter).count() {
        return Err(status::too_many_voters(config::VOTERS_MAX).into());
    }
    Ok(())
}

fn find_member(members: &[Member], id: u64) -> Result<&Member, Failure> {
    let member = members.iter().find(|member| member.id == id);
    member.ok_or_else(|| Refusal::MemberNotFound.into())
}

/// Validates and canonicalizes peer URLs. As in etcd, all malformed lists get the same error.
fn checked_urls(urls: &[String]) -> Result<Vec<String>, Failure> {
    let are_urls = urls.iter().all(|url| config::Url::parse(url).tcp_address().is_ok());
    let distinct: BTreeSet<&String> = urls.iter().collect();
    if urls.is_empty() || !are_urls || distinct.len() != urls.len() {
        return Err(Refusal::InvalidMemberUrls.into());
    }
    Ok(members::canonical(urls))
}

/// Rejects URLs used by any member other than `except`.
fn reject_used_urls(
    members: &[Member],
    urls: &[String],
    except: Option<u64>,
) -> Result<(), Failure> {
    let others = members.iter().filter(|member| Some(member.id) != except);
    // Host names are case-insensitive.
    let is_taken = |used: &String| urls.iter().any(|url| url.eq_ignore_ascii_case(used));
    if others.flat_map(|member| &member.peer_urls).any(is_taken) {
        return Err(Refusal::PeerUrlsExist.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These cases were verified against etcd.
    #[test]
    fn peer_urls_are_checked_as_in_etcd() {
        let bad: [&[&str]; 9] = [
            &["http://a:1,b:1"],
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
