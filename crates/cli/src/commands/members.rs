//! The membership commands `members` and `move-leader`.

use std::io;

use clap::{Args, Subcommand};
use kontiki_server::status::Refusal;
use kontiki_server::{
    Url,
    proto::{
        etcdserverpb::{
            Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
            MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
            StatusRequest,
        },
        kontikipb::{MemberReplaceRequest, RedundancyResponse},
    },
};

use super::{
    status::{status_of, with_actual_roles},
    witness,
};
use crate::{
    client::{ClientArgs, Connection},
    failure::Failure,
    output::{Format, member_name, visible},
    program::Program,
    shell,
};

const EXAMPLES: &str = "\
Members are identified by name or ID, as listed by `kontiki members`.

Examples:
  kontiki members                                          # list the members
  kontiki members add n4 --peer-urls http://10.0.0.4:2380  # prints the command to start n4
  kontiki members replace n3                               # after n3 has lost its disk
  kontiki members remove n3
  kontiki move-leader n2";

const ADD_HELP: &str = "\
The new member joins as a learner, so it does not affect the quorum while it is unreachable. It is
promoted to voter automatically once it has caught up, unless --learner is set. The output includes
the command that starts the new member.";

const REPLACE_HELP: &str = "\
Use this command when a member has lost its disk or moves to another machine. The new member joins
as a learner. Once it has caught up, a single membership change promotes it and removes the old
member. The output includes the command that starts the new member, which needs an empty --data-dir
and --initial-cluster-state existing. A witness is replaced by a witness.";

/// The API does not expose the servers' TLS settings, so the start command uses placeholders.
const TLS_NOTE: &str = "\
The .crt and .key paths are placeholders. Replace them with the new member's certificates and the
cluster's CA files, or with --auto-tls and --peer-auto-tls if the cluster uses those.\n";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MembersArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// List the members (the default)
    List {
        /// `l` for a linearizable read, or `s` for the local state (default: `s`, or `l` when run
        /// as `etcdctl`)
        #[arg(long, value_name = "LEVEL", value_parser = ["l", "s"])]
        consistency: Option<String>,
    },
    /// Add a member
    #[command(after_help = ADD_HELP)]
    Add {
        /// Name of the new member (its --name)
        name: String,
        /// Peer URLs of the new member
        #[arg(long, value_name = "URL", required = true)]
        peer_urls: String,
        /// Keep the member as a learner until it is promoted manually
        #[arg(long)]
        learner: bool,
        /// Add a witness, which votes but stores no data
        #[arg(long, conflicts_with = "learner")]
        witness: bool,
    },
    /// Replace a lost member with a new one
    #[command(after_help = REPLACE_HELP)]
    Replace {
        /// The member to replace
        #[arg(value_name = "NAME|ID")]
        old: String,
        /// Peer URLs of the new member (default: the old member's peer URLs)
        #[arg(long, value_name = "URL")]
        peer_urls: Option<String>,
        /// Name of the new member (default: the old member's name)
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Replace the member even if it is reachable and another voter is not, or it has the only copy of
        /// some writes
        #[arg(long)]
        force: bool,
    },
    /// Remove a member
    Remove {
        /// Name or ID of the member
        #[arg(value_name = "NAME|ID")]
        member: String,
    },
    /// Promote a learner to a voter
    Promote {
        /// Name or ID of the member
        #[arg(value_name = "NAME|ID")]
        member: String,
    },
    /// Update the peer URLs of a member
    Update {
        /// Name or ID of the member
        #[arg(value_name = "NAME|ID")]
        member: String,
        /// The new peer URLs
        #[arg(long, value_name = "URL", required = true)]
        peer_urls: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct MoveLeaderArgs {
    /// Name or ID of the new leader
    #[arg(value_name = "NAME|ID")]
    to: String,

    /// Fail if the leader is not in --endpoints, instead of finding it through the member list;
    /// always set when run as `etcdctl`
    #[arg(long)]
    endpoints_only: bool,
}

pub(super) async fn members(
    args: MembersArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let server = client.connect().await?;
    match run(args, server.clone(), client, stdout).await {
        // Scripts compare the output of etcdctl.
        Err(failure)
            if failure.to_string() == Refusal::Unhealthy.message()
                && Program::current() != Program::Etcdctl =>
        {
            Err(explain_unhealthy(server, client).await.unwrap_or(failure))
        }
        result => result,
    }
}

/// Adds the cause to etcd's error for a change that would endanger the quorum. etcd reports none.
async fn explain_unhealthy(mut server: Connection, client: &ClientArgs) -> Option<Failure> {
    let health = client.ask_with_timeout(server.health(StatusRequest {})).await.ok()?;
    let voters = health.members.iter().filter(|member| member.is_voter);
    let problems = Vec::from_iter(voters.filter_map(|voter| {
        let name = member_name(&voter.name, voter.id);
        Some(format!("{name} {}", voter.problems.first()?.description))
    }));
    let cause = if problems.is_empty() {
        "a member has only just started or failed; retry in a few seconds, or check \
         --membership-change-delay"
            .to_owned()
    } else {
        format!(
            "{}, so too few voters would work after the change; start or replace the failed members first",
            problems.join(", ")
        )
    };
    Some(Failure::new(format!("{}: {cause}", Refusal::Unhealthy.message())))
}

async fn run(
    args: MembersArgs,
    mut server: Connection,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let is_etcdctl = Program::current() == Program::Etcdctl;
    let action = args.action.unwrap_or(Action::List { consistency: None });
    let linearizable = matches!(&action, Action::List { consistency }
        if consistency.as_ref().map_or(is_etcdctl, |level| level == "l"));
    let before =
        client.read_with_timeout(server.member_list(MemberListRequest { linearizable })).await?;
    let (summary, header, members) = match action {
        Action::List { .. } => {
            let view =
                witness::local_view(if is_etcdctl { &[] } else { &before.members }, client).await;
            return Ok(client.output(stdout).members(&before, &view.witnesses)?);
        }
        Action::Add { name, peer_urls, learner, witness } => {
            reject_used_name(&before, &name, None)?;
            let request = MemberAddRequest { peer_ur_ls: split(&peer_urls), is_learner: learner };
            let added = client.with_timeout(add(&mut server, &name, request, witness)).await?;
            if client.write_out != Format::Simple {
                return Ok(client.output(stdout).member_added(&added)?);
            }
            let summary = describe_added(&before, &added, &name, learner, witness, client);
            (summary, added.header, added.members)
        }
        Action::Replace { old, peer_urls, name, force } => {
            let old = find(&before, &old)?;
            let view = witness::leader_view(&before.members, client).await;
            if !force {
                reject_needed(&before, old, &view, client).await?;
            }
            let urls = peer_urls.as_deref().map_or_else(|| old.peer_ur_ls.clone(), split);
            let name = name.unwrap_or_else(|| old.name.clone());
            reject_used_name(&before, &name, Some(old.id))?;
            let mut replace = MemberReplaceRequest::new(old.id, urls.clone());
            replace.name.clone_from(&name);
            let added = client.with_timeout(server.member_replace(replace)).await?;
            let id = added.member.map_or(0, |member| member.id);
            let summary = format!(
                "{}\nThe new member replaces {} once it has caught up.\n{}",
                describe_change(&before, id, "added to"),
                display_name(old),
                start_command(&before, Some(old), &name, &urls, view.is_witness(old.id), client)
            );
            (summary, added.header, added.members)
        }
        Action::Remove { member } => {
            let id = find(&before, &member)?.id;
            let done =
                client.with_timeout(server.member_remove(MemberRemoveRequest { id })).await?;
            (describe_change(&before, id, "removed from"), done.header, done.members)
        }
        Action::Promote { member } => {
            let id = find(&before, &member)?.id;
            let done =
                client.with_timeout(server.member_promote(MemberPromoteRequest { id })).await?;
            (describe_change(&before, id, "promoted in"), done.header, done.members)
        }
        Action::Update { member, peer_urls } => {
            let id = find(&before, &member)?.id;
            let update = MemberUpdateRequest { id, peer_ur_ls: split(&peer_urls) };
            let done = client.with_timeout(server.member_update(update)).await?;
            (describe_change(&before, id, "updated in"), done.header, done.members)
        }
    };
    if client.write_out == Format::Simple {
        return Ok(writeln!(stdout, "{summary}")?);
    }
    // A second request would fail if this server has just been removed.
    Ok(client.output(stdout).members(&MemberListResponse { header, members }, &[])?)
}

async fn add(
    server: &mut Connection,
    name: &str,
    request: MemberAddRequest,
    is_witness: bool,
) -> Result<MemberAddResponse, tonic::Status> {
    if is_witness {
        witness::add(server, name, request.peer_ur_ls).await
    } else {
        server.member_add(request).await
    }
}

/// Describes a new member and how to start it.
fn describe_added(
    before: &MemberListResponse,
    added: &MemberAddResponse,
    name: &str,
    is_learner: bool,
    is_witness: bool,
    client: &ClientArgs,
) -> String {
    let Member { id, peer_ur_ls: urls, .. } = added.member.clone().unwrap_or_default();
    if Program::current() == Program::Etcdctl && !is_witness {
        // Scripts evaluate these variables.
        let cluster = added.members.iter().flat_map(|member| {
            let name = if member.id == id { name } else { &member.name };
            member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
        });
        let change = if is_learner { "added as learner to" } else { "added to" };
        let variables = [
            shell::assignment("ETCD_NAME", name),
            shell::assignment("ETCD_INITIAL_CLUSTER", &Vec::from_iter(cluster).join(",")),
            shell::assignment("ETCD_INITIAL_ADVERTISE_PEER_URLS", &urls.join(",")),
            shell::assignment("ETCD_INITIAL_CLUSTER_STATE", "existing"),
        ];
        return format!("{}\n\n{}", describe_change(before, id, change), variables.join("\n"));
    }
    let fate = if is_learner {
        "The member remains a learner until you run `kontiki members promote`."
    } else {
        "The member joins as a learner and is promoted automatically once it has caught up."
    };
    let text = describe_change(before, id, "added to");
    let start = start_command(before, None, name, &urls, is_witness, client);
    format!("{text}\n{fate}\n{start}\nTo undo this change, run: kontiki members remove {id:x}")
}

/// Matches etcdctl's output.
fn describe_change(list: &MemberListResponse, id: u64, what: &str) -> String {
    let cluster = list.header.map_or(0, |header| header.cluster_id);
    format!("Member {id:16x} {what} cluster {cluster:16x}")
}

fn split(urls: &str) -> Vec<String> {
    urls.split(',').map(str::to_owned).collect()
}

/// Finds a member by its name or its hexadecimal ID.
pub(super) fn find<'a>(list: &'a MemberListResponse, name: &str) -> Result<&'a Member, Failure> {
    let mut named = list.members.iter().filter(|member| member.name == name);
    match (named.next(), named.next()) {
        (Some(member), None) => return Ok(member),
        (Some(_), Some(_)) => {
            return Err(Failure::new(format!(
                "multiple members are named {name}; specify a member ID from `kontiki members`"
            )));
        }
        (None, _) => {}
    }
    let id = u64::from_str_radix(name.strip_prefix("0x").unwrap_or(name), 16).ok();
    let member = list.members.iter().find(|member| Some(member.id) == id);
    member.ok_or_else(|| {
        let known: Vec<String> = list.members.iter().map(display_name).collect();
        // Scripts match etcd's error.
        let missing = if Program::current() == Program::Etcdctl {
            format!("{}: {name}", Refusal::MemberNotFound.message())
        } else {
            format!("member {name} not found")
        };
        Failure::new(format!(
            "{missing}; current members: {} (members that have not started yet are \
             listed by ID)",
            known.join(", ")
        ))
    })
}

/// Rejects a name that a member other than `except` uses. The servers cannot check this: in etcd's
/// API a member has no name until it has started.
fn reject_used_name(
    list: &MemberListResponse,
    name: &str,
    except: Option<u64>,
) -> Result<(), Failure> {
    let mut others = list.members.iter().filter(|member| Some(member.id) != except);
    match others.find(|member| member.name == name && !name.is_empty()) {
        Some(used) => Err(Failure::new(format!(
            "the name {name} is already used by member {:x}; choose another name, or run `kontiki \
             members replace {name}`",
            used.id
        ))),
        None => Ok(()),
    }
}

/// Rejects replacing a reachable member while another voter is unreachable. That is usually the
/// wrong member, and stopping it may lose the quorum. Also protects the only copy of any write.
async fn reject_needed(
    list: &MemberListResponse,
    old: &Member,
    view: &RedundancyResponse,
    client: &ClientArgs,
) -> Result<(), Failure> {
    if 0 < view.single_copy_entries && view.header.is_some_and(|it| it.member_id == old.id) {
        return Err(Failure::new(format!(
            "cannot replace {}: it has the only copy of {} entries; wait until another data node \
             has caught up, or pass --force",
            display_name(old),
            view.single_copy_entries
        )));
    }
    let mut voters = with_actual_roles(list.members.clone(), client).await;
    voters.retain(|member| !member.is_learner);
    if voters.iter().all(|voter| voter.id != old.id) || !responds(old, view, client).await {
        return Ok(());
    }
    for other in voters.iter().filter(|other| other.id != old.id) {
        if !responds(other, view, client).await {
            let (old, other) = (display_name(old), display_name(other));
            return Err(Failure::new(format!(
                "cannot replace {old}: {old} is reachable but {other} is not, so the cluster \
                 could lose quorum; restart or replace {other} first, or pass --force"
            )));
        }
    }
    Ok(())
}

/// Whether a member responds at its advertised client URLs, or a witness to the leader.
async fn responds(member: &Member, view: &RedundancyResponse, client: &ClientArgs) -> bool {
    for endpoint in &member.client_ur_ls {
        if status_of(endpoint, client).await.is_ok() {
            return true;
        }
    }
    view.witness(member.id).is_some_and(|witness| witness.is_active)
}

/// The display name of a member.
fn display_name(member: &Member) -> String {
    member_name(&member.name, member.id)
}

/// Describes how to start the new member. It omits `gone` from the peers.
fn start_command(
    list: &MemberListResponse,
    gone: Option<&Member>,
    name: &str,
    urls: &[String],
    is_witness: bool,
    client: &ClientArgs,
) -> String {
    let others = list.members.iter().filter(|member| Some(member.id) != gone.map(|gone| gone.id));
    let others = others.filter(|member| !member.name.is_empty() && member.name != name);
    let mut cluster: Vec<String> = others
        .flat_map(|member| member.peer_ur_ls.iter().map(|url| format!("{}={url}", member.name)))
        .collect();
    cluster.extend(urls.iter().map(|url| format!("{name}={url}")));
    let client_urls = client_urls(list, gone, urls);

    let flag = |flag: &str, value: &str| format!("--{flag} {}", shell::quote(&visible(value)));
    let file = |name_of_flag: &str, suffix: &str| flag(name_of_flag, &format!("{name}{suffix}"));
    let mut lines = vec![
        vec![
            flag("name", name),
            file("data-dir", ".kontiki"),
            flag("initial-cluster-state", "existing"),
        ],
        vec![flag("initial-cluster", &cluster.join(","))],
        vec![
            flag("listen-peer-urls", &urls.join(",")),
            flag("listen-client-urls", &client_urls.join(",")),
        ],
    ];
    if is_witness {
        lines[0].insert(0, "--witness".to_owned());
    }
    let mut note = "";
    if uses_tls(&client_urls) {
        let mut line = vec![file("cert-file", ".crt"), file("key-file", ".key")];
        // If the cluster requires client certificates, the new member must require them too.
        if client.tls.cert.is_some() {
            line.push(flag("trusted-ca-file", "ca.crt"));
        }
        lines.push(line);
        note = TLS_NOTE;
    }
    if uses_tls(urls) {
        lines.push(vec![
            file("peer-cert-file", "-peer.crt"),
            file("peer-key-file", "-peer.key"),
            flag("peer-trusted-ca-file", "peer-ca.crt"),
        ]);
        note = TLS_NOTE;
    }
    let lines: Vec<String> = lines.iter().map(|line| line.join(" ")).collect();
    format!(
        "\nStart the new member with an empty data directory:\n  kontiki serve {}\n\n{note}\
         Add any other flags that the existing members use.",
        lines.join(" \\\n    ")
    )
}

/// The client URLs of a replaced member if the address is unchanged. Otherwise, the host of the
/// peer URL with the default client port. Client TLS is independent of peer TLS, so the scheme
/// comes from the client URLs of the existing members.
fn client_urls(list: &MemberListResponse, gone: Option<&Member>, urls: &[String]) -> Vec<String> {
    let reused = gone.filter(|gone| gone.peer_ur_ls == urls && !gone.client_ur_ls.is_empty());
    if let Some(gone) = reused {
        return gone.client_ur_ls.clone();
    }
    let has_tls = list.members.iter().any(|member| uses_tls(&member.client_ur_ls));
    let scheme = if has_tls { "https" } else { "http" };
    let host = urls.first().and_then(|url| Url::parse(url).host());
    vec![format!("{scheme}://{}:2379", host.unwrap_or("HOST"))]
}

fn uses_tls(urls: &[String]) -> bool {
    urls.iter().any(|url| Url::parse(url).scheme() == Some("https"))
}

/// Finds the leader and requests a leadership transfer.
pub(super) async fn move_leader(
    args: &MoveLeaderArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let list = client.read_with_timeout(server.member_list(MemberListRequest::default())).await?;
    let to = find(&list, &args.to)?.id;
    let endpoints_only = args.endpoints_only || Program::current() == Program::Etcdctl;
    let candidates = if endpoints_only { &[][..] } else { &list.members };
    let (mut leader, from) = leader(candidates, client).await.ok_or_else(|| {
        Failure::new(if endpoints_only {
            format!(
                "no leader endpoint given at [{}]; include the leader in --endpoints",
                client.endpoints.join(" ")
            )
        } else {
            "cannot find the leader at --endpoints or at any member's client URL; check the \
             cluster with `kontiki status --cluster`"
                .to_owned()
        })
    })?;
    client.with_timeout(leader.move_leader(MoveLeaderRequest { target_id: to })).await?;
    Ok(writeln!(stdout, "Leadership transferred from {from:x} to {to:x}")?)
}

/// Searches the endpoints and then `members`. Returns a connection to the leader, and its ID.
pub(super) async fn leader(members: &[Member], client: &ClientArgs) -> Option<(Connection, u64)> {
    let advertised = members.iter().flat_map(|member| &member.client_ur_ls);
    for endpoint in client.endpoints.iter().chain(advertised) {
        let Ok(mut candidate) = client.dial(endpoint).await else {
            continue;
        };
        let Ok(status) = client.read_with_timeout(candidate.status(StatusRequest {})).await else {
            continue;
        };
        let id = status.header.map_or(0, |header| header.member_id);
        if status.leader == id {
            return Some((candidate, id));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_scheme_follows_the_existing_client_urls() {
        for (existing, peer_url, expected) in [
            ("https://a:2379", "http://b:2380", "https://b:2379"),
            ("http://a:2379", "https://[::1]:2380", "http://[::1]:2379"),
        ] {
            let member = Member { client_ur_ls: split(existing), ..Member::default() };
            let list = MemberListResponse { header: None, members: vec![member] };
            assert_eq!(client_urls(&list, None, &split(peer_url)), [expected]);
        }
    }
}
