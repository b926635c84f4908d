//! The membership commands `members` and `move-leader`.

use std::io;

use clap::{Args, Subcommand};
use kontiki_server::proto::{
    etcdserverpb::{
        Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberPromoteRequest,
        MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, StatusRequest,
    },
    kontikipb::MemberReplaceRequest,
};

use super::status::status_of;
use crate::{
    client::{ClientArgs, Connection, Format, output::visible},
    failure::Failure,
};

const EXAMPLES: &str = "\
A server is known by its name or by its id, as `kontiki members` lists them.

Examples:
  kontiki members                                          who is there
  kontiki members add n4 --peer-urls http://10.0.0.4:2380  then start n4 as the answer says
  kontiki members replace n3                               n3's disk is gone: see the answer
  kontiki members remove n3
  kontiki move-leader n2";

const ADD_HELP: &str = "\
The server is a learner at first: it receives everything and does not vote, so one that cannot be
reached costs the cluster nothing. Once it has caught up it is made a voter, unless --learner says
otherwise. The answer shows the command that starts it.";

const REPLACE_HELP: &str = "\
For a server whose disk is lost, or that moves to another machine. The new server joins as a
learner; once it has caught up it takes the place and the vote of the old one in a single step,
and until then nothing changes. The answer shows the command that starts it: with an empty
--data-dir and --initial-cluster-state existing.";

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
    List,
    /// Add a server
    #[command(after_help = ADD_HELP)]
    Add {
        /// The --name that the new server will have
        name: String,
        /// Peer URLs of the new member
        #[arg(long, value_name = "URL", required = true)]
        peer_urls: String,
        /// Keep it a learner until it is promoted manually
        #[arg(long)]
        learner: bool,
    },
    /// Replace a lost member with a new one
    #[command(after_help = REPLACE_HELP)]
    Replace {
        /// The member to replace
        #[arg(value_name = "NAME|ID")]
        old: String,
        /// Peer URLs of the new member; by default those of the old one
        #[arg(long, value_name = "URL")]
        peer_urls: Option<String>,
        /// The --name that the new server will have; by default that of the old one
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Replace the member even if it is reachable and another voter is not
        #[arg(long)]
        force: bool,
    },
    /// Remove a server
    Remove {
        #[arg(value_name = "NAME|ID")]
        member: String,
    },
    /// Promote a learner to a voter
    Promote {
        #[arg(value_name = "NAME|ID")]
        member: String,
    },
    /// Update the peer URLs of a member
    Update {
        #[arg(value_name = "NAME|ID")]
        member: String,
        /// The new peer URLs
        #[arg(long, value_name = "URL", required = true)]
        peer_urls: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct MoveLeaderArgs {
    /// The new leader
    #[arg(value_name = "NAME|ID")]
    to: String,
}

pub(super) async fn members(
    args: MembersArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let before = client.read_with_timeout(server.member_list(MemberListRequest::default())).await?;
    let said = match args.action.unwrap_or(Action::List) {
        Action::List => return Ok(client.output(stdout).members(&before)?),
        Action::Add { name, peer_urls, learner } => {
            refuse_used_name(&before, &name, None)?;
            let urls = split(&peer_urls);
            let add = MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: learner };
            let added = client.with_timeout(server.member_add(add)).await?;
            let id = added.member.map_or(0, |member| member.id);
            let fate = if learner {
                "It stays a learner until it is promoted by hand."
            } else {
                "It is a learner until it has caught up, and a voter then by itself."
            };
            let text = told(&before, id, "added to");
            let start = start_command(&before, None, &name, &urls);
            format!("{text}\n{fate}\n{start}\nOr take it back: kontiki members remove {id:x}")
        }
        Action::Replace { old, peer_urls, name, force } => {
            let old = find(&before, &old)?;
            if !force {
                refuse_needed(&before, old, client).await?;
            }
            let urls = peer_urls.as_deref().map_or_else(|| old.peer_ur_ls.clone(), split);
            let name = name.unwrap_or_else(|| old.name.clone());
            refuse_used_name(&before, &name, Some(old.id))?;
            let replace = MemberReplaceRequest::new(old.id, urls.clone());
            let added = client.with_timeout(server.member_replace(replace)).await?;
            let id = added.member.map_or(0, |member| member.id);
            format!(
                "{}\nIt takes the place of {} once it has caught up.\n{}",
                told(&before, id, "added to"),
                shown(old),
                start_command(&before, Some(old), &name, &urls)
            )
        }
        Action::Remove { member } => {
            let id = find(&before, &member)?.id;
            client.with_timeout(server.member_remove(MemberRemoveRequest { id })).await?;
            told(&before, id, "removed from")
        }
        Action::Promote { member } => {
            let id = find(&before, &member)?.id;
            client.with_timeout(server.member_promote(MemberPromoteRequest { id })).await?;
            told(&before, id, "promoted in")
        }
        Action::Update { member, peer_urls } => {
            let id = find(&before, &member)?.id;
            let update = MemberUpdateRequest { id, peer_ur_ls: split(&peer_urls) };
            client.with_timeout(server.member_update(update)).await?;
            told(&before, id, "updated in")
        }
    };
    if client.write_out == Format::Simple {
        return Ok(writeln!(stdout, "{said}")?);
    }
    let after = client.read_with_timeout(server.member_list(MemberListRequest::default())).await?;
    Ok(client.output(stdout).members(&after)?)
}

/// Matches etcdctl's output.
fn told(list: &MemberListResponse, id: u64, what: &str) -> String {
    let cluster = list.header.map_or(0, |header| header.cluster_id);
    format!("Member {id:16x} {what} cluster {cluster:16x}")
}

fn split(urls: &str) -> Vec<String> {
    urls.split(',').map(str::to_owned).collect()
}

/// The member that is called `name`, or has this id in hexadecimal.
fn find<'a>(list: &'a MemberListResponse, name: &str) -> Result<&'a Member, Failure> {
    let mut named = list.members.iter().filter(|member| member.name == name);
    match (named.next(), named.next()) {
        (Some(member), None) => return Ok(member),
        (Some(_), Some(_)) => {
            return Err(Failure::new(format!(
                "several members are called {name}: name one by its id, see `kontiki members`"
            )));
        }
        (None, _) => {}
    }
    let id = u64::from_str_radix(name.strip_prefix("0x").unwrap_or(name), 16).ok();
    let member = list.members.iter().find(|member| Some(member.id) == id);
    member.ok_or_else(|| {
        let known: Vec<String> = list.members.iter().map(shown).collect();
        Failure::new(format!(
            "no member is called {name}; there are: {} (one that has not started yet has no name, \
             only its id)",
            known.join(", ")
        ))
    })
}

/// Rejects a name that a member other than `except` uses. The servers cannot check this: in etcd's
/// API a member has no name until it has started.
fn refuse_used_name(
    list: &MemberListResponse,
    name: &str,
    except: Option<u64>,
) -> Result<(), Failure> {
    let mut others = list.members.iter().filter(|member| Some(member.id) != except);
    match others.find(|member| member.name == name && !name.is_empty()) {
        Some(used) => Err(Failure::new(format!(
            "{name} is the name of the member {:x} already: choose another, or put a new server \
             into its place with `kontiki members replace {name}`",
            used.id
        ))),
        None => Ok(()),
    }
}

/// Rejects replacing a reachable member while another voter is unreachable. That is usually the
/// wrong member, and stopping it may lose the quorum.
async fn refuse_needed(
    list: &MemberListResponse,
    old: &Member,
    client: &ClientArgs,
) -> Result<(), Failure> {
    if old.is_learner || !answers(old, client).await {
        return Ok(());
    }
    for other in list.members.iter().filter(|other| !other.is_learner && other.id != old.id) {
        if !answers(other, client).await {
            let (old, other) = (shown(old), shown(other));
            return Err(Failure::new(format!(
                "{old} answers, and {other} does not: without both the cluster may have no majority. \
                 Bring {other} back or replace it first; --force replaces {old} all the same"
            )));
        }
    }
    Ok(())
}

/// Whether a member responds at its advertised client URLs.
async fn answers(member: &Member, client: &ClientArgs) -> bool {
    for endpoint in &member.client_ur_ls {
        if status_of(endpoint, client).await.is_ok() {
            return true;
        }
    }
    false
}

/// The display name of a member.
fn shown(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { visible(&member.name) }
}

/// Describes how to start the new member. It omits `gone` from the peers, and reuses its client
/// URLs if the address is unchanged.
fn start_command(
    list: &MemberListResponse,
    gone: Option<&Member>,
    name: &str,
    urls: &[String],
) -> String {
    let others = list.members.iter().filter(|member| Some(member.id) != gone.map(|gone| gone.id));
    let others = others.filter(|member| !member.name.is_empty() && member.name != name);
    let mut cluster: Vec<String> = others
        .flat_map(|member| member.peer_ur_ls.iter().map(|url| format!("{}={url}", member.name)))
        .collect();
    cluster.extend(urls.iter().map(|url| format!("{name}={url}")));
    let client_urls = match gone.filter(|gone| gone.peer_ur_ls == urls) {
        Some(gone) if !gone.client_ur_ls.is_empty() => gone.client_ur_ls.join(","),
        _ => {
            // The host of the peer URL, with the default client port.
            let host = urls.first().and_then(|url| url.rsplit_once(':')).map(|(host, _)| host);
            format!("{}:2379", host.unwrap_or("http://HOST"))
        }
    };
    format!(
        "\nStart it, with an empty data directory:\n  kontiki serve --name {name} \
         --data-dir {name}.kontiki --initial-cluster-state existing \\\n    \
         --initial-cluster {} \\\n    --listen-peer-urls {} --listen-client-urls {client_urls}",
        cluster.join(","),
        urls.join(","),
    )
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
    let (mut leader, from) = leader(&list, client).await?;
    client.with_timeout(leader.move_leader(MoveLeaderRequest { target_id: to })).await?;
    Ok(writeln!(stdout, "Leadership transferred from {from:x} to {to:x}")?)
}

/// A connection to the leader, and its id.
async fn leader(
    list: &MemberListResponse,
    client: &ClientArgs,
) -> Result<(Connection, u64), Failure> {
    let told = list.members.iter().flat_map(|member| &member.client_ur_ls);
    for endpoint in client.endpoints.iter().chain(told) {
        let Ok(mut candidate) = client.dial(endpoint).await else {
            continue;
        };
        let Ok(status) = client.read_with_timeout(candidate.status(StatusRequest {})).await else {
            continue;
        };
        let id = status.header.map_or(0, |header| header.member_id);
        if status.leader == id {
            return Ok((candidate, id));
        }
    }
    Err(Failure::new(
        "the leader was not found: none of --endpoints leads, nor any server that the members \
         list can be reached at",
    ))
}
