//! The `status` command.

use std::io::{self, IsTerminal as _};

use clap::Args;
use futures_util::future::join_all;
use kontiki_server::proto::{
    etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse},
    kontikipb::{ArchiveHealth, RedundancyResponse},
};

use super::{archive::describe_health, witness};
use crate::{
    client::{ClientArgs, is_bad_password},
    failure::Failure,
    output::{Format, Observed, Overview, StatusError, member_name, visible},
    program::Program,
};

#[derive(Args, Debug)]
pub(crate) struct StatusArgs {
    /// Use the endpoints of all cluster members
    #[arg(long)]
    cluster: bool,

    #[arg(skip)]
    pub(super) is_format_given: bool,
}

impl StatusArgs {
    /// Whether a person reads the output, and has not chosen a format. Scripts rely on the others.
    fn is_for_reading(&self) -> bool {
        !self.is_format_given
            && Program::current() == Program::Kontiki
            && io::stdout().is_terminal()
    }
}

/// Queries every endpoint. Unreachable endpoints are reported without hiding the others.
pub(super) async fn status(
    args: &StatusArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let members = if args.cluster {
        with_actual_roles(members(client).await?, client).await
    } else {
        Vec::new()
    };
    let endpoints = if args.cluster {
        members.iter().flat_map(|member| member.client_ur_ls.clone()).collect()
    } else {
        client.endpoints.clone()
    };
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    for endpoint in endpoints {
        match status_of(&endpoint, client).await {
            Ok(status) => rows.push((endpoint, status)),
            Err(failure) if is_bad_password(&failure) => return Err(failure),
            Err(failure) => failures.push(failure.to_string()),
        }
    }
    let view = witness::leader_view(&members, client).await;
    if args.cluster {
        failures.extend(find_others(&members, &view, client, &mut rows).await);
        failures.extend(without_leader(&members, &rows));
    }
    let has_table = args.cluster && args.is_for_reading();
    if !has_table {
        client.output(stdout).status(&rows)?;
    }
    if args.is_for_reading() && !(rows.is_empty() && members.is_empty()) {
        let observed = join_all(rows.iter().map(|row| observe(row, client))).await;
        let overview = Overview { members: &members, redundancy: &view, observed };
        if has_table {
            overview.write(stdout)?;
        } else {
            overview.write_tolerance(stdout)?;
        }
        // The request needs a quorum.
        let led = rows.iter().filter(|(_, status)| status.leader != 0);
        let views = join_all(led.map(|row| archive_view(row, client))).await;
        if let Some(line) = describe_health(&Vec::from_iter(views.into_iter().flatten())) {
            writeln!(stdout, "{line}")?;
        }
    }
    for report in members.iter().filter_map(|member| describe_witness(member, &view)) {
        match report {
            Ok(line)
                if !has_table && matches!(client.write_out, Format::Simple | Format::Table) =>
            {
                writeln!(stdout, "{line}")?;
            }
            Ok(_) => {}
            Err(problem) => failures.push(problem),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::new(failures.join("\n       "))) }
}

/// Adds a member's view of the cluster's health. A failure does not affect the exit code.
async fn observe<'a>((endpoint, status): &'a Row, client: &ClientArgs) -> Observed<'a> {
    let health = async {
        let mut server = client.dial(endpoint).await?;
        client.read_with_timeout(server.health(StatusRequest {})).await
    };
    Observed { status, health: health.await.ok() }
}

/// Returns a member's endpoint and its view of the archive, unless it does not answer, as a witness.
async fn archive_view(
    (endpoint, _): &Row,
    client: &ClientArgs,
) -> Option<(String, Option<ArchiveHealth>)> {
    let mut server = client.dial(endpoint).await.ok()?;
    let position = client.read_with_timeout(server.timeline(StatusRequest {})).await.ok()?;
    Some((endpoint.clone(), position.health))
}

/// Describes the health of `member`, if it is a witness.
fn describe_witness(member: &Member, view: &RedundancyResponse) -> Option<Result<String, String>> {
    let witness = view.witness(member.id)?;
    let name = format!("witness {} ({:x})", visible(&member.name), member.id);
    Some(if witness.is_active {
        Ok(format!("{name}: following the leader, at index {}", witness.match_index))
    } else if view.is_leader {
        Err(format!("{name}: not responding to the leader; start or replace it"))
    } else {
        Err(format!("{name}: no leader reports on it; to query it, add its URL to --endpoints"))
    })
}

type Row = (String, StatusResponse);

fn member_id((_, status): &Row) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}

/// After a restart without a quorum, a server does not know the members' client URLs. Matches the
/// given endpoints to those members, and returns the ones that are still missing.
async fn find_others(
    members: &[Member],
    view: &RedundancyResponse,
    client: &ClientArgs,
    rows: &mut Vec<Row>,
) -> Vec<String> {
    let mut unknown: Vec<&Member> =
        members.iter().filter(|member| member.client_ur_ls.is_empty()).collect();
    for endpoint in &client.endpoints {
        if unknown.is_empty() {
            break;
        }
        let Ok(status) = status_of(endpoint, client).await else { continue };
        let row = (endpoint.clone(), status);
        let count = unknown.len();
        unknown.retain(|member| member.id != member_id(&row));
        if unknown.len() < count {
            rows.push(row);
        }
    }
    let missing = unknown.iter().filter(|member| !view.is_witness(member.id)).map(|member| {
        let name = member_name(&member.name, member.id);
        format!("{name}: client URL not known yet; start the member, or add its URL to --endpoints")
    });
    missing.collect()
}

/// Reports a missing leader.
fn without_leader(members: &[Member], rows: &[Row]) -> Option<String> {
    if rows.iter().any(|(_, status)| status.leader != 0) {
        return None;
    }
    let voters: Vec<u64> =
        members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
    let up: Vec<&Row> = rows.iter().filter(|row| voters.contains(&member_id(row))).collect();
    let (count, needed) = (voters.len(), voters.len() / 2 + 1);
    let mut text = format!("the cluster has no leader: {} of {count} voters responded", up.len());
    let is_damaged = |row: &&&Row| {
        row.1.errors.iter().any(|error| StatusError::parse(error) == StatusError::LogCorrupt)
    };
    let damaged = up.iter().filter(is_damaged).count();
    if 0 < damaged {
        text += &format!(" ({damaged} cannot vote because of log corruption)");
    }
    Some(format!("{text}, and a quorum requires {needed}"))
}

pub(super) async fn status_of(
    endpoint: &str,
    client: &ClientArgs,
) -> Result<StatusResponse, Failure> {
    let mut server = client.dial(endpoint).await?;
    client
        .ask_with_timeout(server.status(StatusRequest {}))
        .await
        .map_err(|failure| Failure::new(format!("{endpoint}: {failure}")))
}

pub(super) async fn members(client: &ClientArgs) -> Result<Vec<Member>, Failure> {
    let mut server = client.connect().await?;
    let list = client.ask_with_timeout(server.member_list(MemberListRequest::default())).await?;
    Ok(list.members)
}

/// Marks the members that do not vote yet as learners. Under the name `etcd`, a server lists the
/// role that was requested.
pub(super) async fn with_actual_roles(
    mut members: Vec<Member>,
    client: &ClientArgs,
) -> Vec<Member> {
    let health = async {
        let mut server = client.connect().await?;
        client.read_with_timeout(server.health(StatusRequest {})).await
    };
    let known = health.await.unwrap_or_default().members;
    for member in &mut members {
        member.is_learner |= known.iter().any(|it| it.id == member.id && !it.is_voter);
    }
    members
}
