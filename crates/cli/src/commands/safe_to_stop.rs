//! The `safe-to-stop` command.

use std::{io, time::Duration};

use clap::Args;
use futures_util::future::join_all;
use kontiki_server::proto::etcdserverpb::{Member, MemberListRequest, MemberListResponse};
use serde_json::json;
use tokio::time::{self, Instant};

use super::members;
use crate::{
    client::{ClientArgs, is_bad_password, is_denial},
    duration,
    failure::Failure,
    output::{Format, member_name, visible},
    stop_check::{self, Assessment, Server, Verdict},
};

pub(super) const NOTES: &str = "\
The exit code is 0 if it is safe to stop the member, 4 if it is not, and 1 if that is unknown.
The answer is for one member at a time, and reserves nothing.

Examples:
  kontiki safe-to-stop n2 && ssh n2 systemctl restart kontiki
  kontiki safe-to-stop --wait 5m         # wait until any one member may stop";

/// The backoff between two checks of `--wait`.
const BACKOFF: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub(crate) struct SafeToStopArgs {
    /// Name or ID of the member (default: every member)
    #[arg(value_name = "MEMBER")]
    member: Option<String>,

    /// Repeat the check until the member is safe to stop, for at most this long
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    wait: Option<Duration>,
}

/// The result of one check.
struct Answer {
    /// The member that the verdict is for, or `None` if it is for all of them.
    member: Option<String>,
    verdict: Verdict,
    assessment: Option<Assessment>,
    /// Whether another check would have the same result.
    is_final: bool,
}

pub(super) async fn safe_to_stop(
    args: &SafeToStopArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    if !matches!(client.write_out, Format::Simple | Format::Json) {
        return Err(Failure::usage("safe-to-stop supports only -w simple and -w json"));
    }
    let began = Instant::now();
    loop {
        let answer = check(args.member.as_deref(), client).await?;
        let left = args.wait.unwrap_or_default().saturating_sub(began.elapsed());
        if answer.verdict == Verdict::Safe || answer.is_final || left.is_zero() {
            return report(&answer, client.write_out, stdout);
        }
        time::sleep(BACKOFF.min(left)).await;
    }
}

/// Fails only if a flag or the input is invalid. Any other error makes the verdict unknown.
async fn check(name: Option<&str>, client: &ClientArgs) -> Result<Answer, Failure> {
    let unknown = |failure: &Failure, is_final| Answer {
        member: name.map(visible),
        verdict: Verdict::Unknown(failure.to_string()),
        assessment: None,
        is_final,
    };
    let assessed =
        async { stop_check::assess(&reach(client).await?, client.command_timeout).await };
    let assessment = match assessed.await {
        Ok(assessment) => assessment,
        Err(failure) if failure.is_usage() || failure.is_input() => return Err(failure),
        Err(failure) => return Ok(unknown(&failure, is_denial(&failure))),
    };
    let member = match name.map(|name| id_of(name, &assessment)) {
        Some(Ok(id)) => assessment.members.iter().find(|member| member.id == id),
        Some(Err(failure)) => return Ok(unknown(&failure, true)),
        // A member that is known to be needed decides the answer, even if another is unknown.
        None => {
            let not_safe = assessment.members.iter().filter(|it| it.verdict != Verdict::Safe);
            not_safe.min_by_key(|member| matches!(member.verdict, Verdict::Unknown(_)))
        }
    };
    Ok(Answer {
        member: member.map(|member| member_name(&member.name, member.id)),
        verdict: member.map_or(Verdict::Safe, |member| member.verdict.clone()),
        assessment: Some(assessment),
        is_final: false,
    })
}

fn id_of(name: &str, assessment: &Assessment) -> Result<u64, Failure> {
    let members = assessment.members.iter().map(|member| Member {
        id: member.id,
        name: member.name.clone(),
        ..Member::default()
    });
    let list = MemberListResponse { header: None, members: members.collect() };
    Ok(members::find(&list, name)?.id)
}

/// Connects to the endpoints, and to the other members at their advertised URLs.
async fn reach(client: &ClientArgs) -> Result<Vec<Server>, Failure> {
    // A hung server still accepts connections, so its first response is part of connecting.
    let timeout = client.dial_timeout.min(client.command_timeout);
    let query = async |endpoint: &String| {
        let server = Server::query(client.dial(endpoint).await?, timeout).await;
        server.map_err(|failure| Failure::new(format!("{endpoint}: {failure}")))
    };
    let mut servers = Vec::new();
    let mut failures = Vec::new();
    for result in join_all(client.endpoints.iter().map(query)).await {
        match result {
            Ok(server) => servers.push(server),
            Err(failure) if failure.is_usage() || is_bad_password(&failure) => return Err(failure),
            Err(failure) => failures.push(failure.to_string()),
        }
    }
    let Some(cluster) = servers.first().map(Server::cluster_id) else {
        return Err(Failure::new(failures.join("\n       ")));
    };
    if servers.iter().any(|server| server.cluster_id() != cluster) {
        return Err(Failure::new(
            "the endpoints belong to different clusters; correct --endpoints",
        ));
    }
    let members = list_members(&servers, client).await;
    let missing = members.iter().filter(|member| servers.iter().all(|it| it.id() != member.id));
    // An endpoint that has just timed out would only do so again.
    let is_new = |url: &&String| client.endpoints.iter().all(|it| address(it) != address(url));
    let urls = missing.flat_map(|member| &member.client_ur_ls).filter(is_new);
    let found = join_all(urls.map(query)).await.into_iter().flatten();
    // An advertised URL such as `localhost` may lead to another cluster.
    servers.extend(found.filter(|server| server.cluster_id() == cluster));
    Ok(servers)
}

/// The result is empty if only a witness has responded.
async fn list_members(servers: &[Server], client: &ClientArgs) -> Vec<Member> {
    for server in servers {
        let mut connection = server.connection();
        let list = connection.member_list(MemberListRequest::default());
        if let Ok(list) = client.read_with_timeout(list).await {
            return list.members;
        }
    }
    Vec::new()
}

fn address(endpoint: &str) -> &str {
    kontiki_server::Url::parse(endpoint).authority()
}

fn report(answer: &Answer, format: Format, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let subject = answer.member.as_deref().unwrap_or("any one member");
    let (verdict, reason, result) = match &answer.verdict {
        Verdict::Safe => ("safe", None, Ok(())),
        Verdict::Unsafe(why) => {
            let message = format!("it is not safe to stop {subject}: {why}");
            ("unsafe", Some(why), Err(Failure::unsafe_to_stop(message)))
        }
        Verdict::Unknown(why) => {
            let message = format!("cannot determine whether it is safe to stop {subject}: {why}");
            ("unknown", Some(why), Err(Failure::new(message)))
        }
    };
    if format == Format::Json {
        let object = json!({
            "member": answer.member,
            "verdict": verdict,
            "reason": reason,
            "tolerated_failures": answer.assessment.as_ref().and_then(|it| it.tolerated_failures),
        });
        writeln!(stdout, "{object}")?;
    } else if result.is_ok() {
        writeln!(stdout, "It is safe to stop {subject}.")?;
    }
    result
}
