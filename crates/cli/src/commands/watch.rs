//! The `watch` command.

use std::{
    env,
    ffi::{OsStr, OsString},
    io::{self, BufRead as _, Write as _},
    process::Command,
    thread,
};

use clap::{Args, Parser};
use kontiki_server::proto::etcdserverpb::{
    self as pb, watch_create_request::FilterType, watch_request::RequestUnion,
};
use tokio::sync::mpsc;
use tonic::Status;

use super::txn_text::words;
use crate::{
    arguments,
    client::{
        ClientArgs, Connection, describe,
        retry::{Endpoints, Transient, classify, retry},
    },
    failure::Failure,
    key_range,
    output::{Format, event_variables},
    program::Program,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  kontiki watch hello
  kontiki watch user/ --prefix --prev-kv
  kontiki watch hello --rev 7               # include past events, starting at revision 7
  kontiki watch config -- ./reload.sh       # run a command for each event

The command receives the event in the environment variables ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY,
ETCD_WATCH_VALUE and ETCD_WATCH_REVISION. As in etcdctl, the type, key and value are quoted.";

#[derive(Args, Debug)]
pub(crate) struct WatchArgs {
    /// Key, or start of the range
    key: Option<OsString>,

    /// End of the range (exclusive)
    #[arg(conflicts_with = "prefix")]
    end: Option<OsString>,

    /// Watch all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,

    /// Revision to start from (default: only new events)
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    rev: i64,

    /// Also print the previous key-value pair
    #[arg(long)]
    prev_kv: bool,

    /// Print periodic progress notifications while idle
    #[arg(long)]
    progress_notify: bool,

    /// Filter out puts
    #[arg(long, conflicts_with = "no_delete")]
    no_put: bool,

    /// Filter out deletions
    #[arg(long)]
    no_delete: bool,

    /// Read commands from stdin, such as `watch user/ --prefix` or `progress`
    #[arg(long, short)]
    #[arg(conflicts_with_all = ["key", "prefix", "rev", "prev_kv", "progress_notify", "no_put"])]
    #[arg(conflicts_with_all = ["no_delete", "command"])]
    interactive: bool,

    /// Command to run for each event
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl WatchArgs {
    /// Checks that there is a key to watch. etcdctl reads the default key and end from variables.
    fn with_key(self) -> Result<Self, &'static str> {
        let read = |name| {
            env::var_os(name).filter(|it| !it.is_empty() && Program::current() == Program::Etcdctl)
        };
        if self.key.is_some() {
            return Ok(self);
        }
        let key = read("ETCDCTL_WATCH_KEY").ok_or("a key to watch is required")?;
        let end = read("ETCDCTL_WATCH_RANGE_END");
        if end.is_some() && self.prefix {
            return Err("--prefix cannot be used with ETCDCTL_WATCH_RANGE_END");
        }
        Ok(Self { key: Some(key), end, ..self })
    }

    fn request(&self, watch_id: i64, start_revision: i64) -> pb::WatchRequest {
        let key = self.key.as_deref().unwrap_or(OsStr::new(""));
        let (key, range_end) = key_range::range(key, self.end.as_deref(), self.prefix, false);
        let filters = [(self.no_put, FilterType::Noput), (self.no_delete, FilterType::Nodelete)];
        let filters = filters.into_iter().filter(|(is_set, _)| *is_set);
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            watch_id,
            start_revision,
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            filters: filters.map(|(_, filter)| filter.into()).collect(),
            ..pb::WatchCreateRequest::default()
        };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }

    fn run_command(&self, answer: &pb::WatchResponse) -> Result<(), Failure> {
        let Some((program, args)) = self.command.split_first() else { return Ok(()) };
        for event in &answer.events {
            let mut command = Command::new(program);
            command.args(args).envs(event_variables(answer, event));
            let status = command.status().map_err(|error| {
                Failure::new(format!("cannot run {}: {error}", program.display()))
            })?;
            if !status.success() {
                return Err(Failure::new(format!("{} failed: {status}", program.display())));
            }
        }
        Ok(())
    }
}

/// A watcher and the revision that it resumes from.
struct Watcher {
    args: WatchArgs,
    next: i64,
    /// The server has cancelled it.
    is_over: bool,
}

/// All watchers, multiplexed on one stream.
struct Session {
    watchers: Vec<Watcher>,
    /// The input of `-i`.
    lines: Option<mpsc::Receiver<String>>,
    is_interactive: bool,
}

/// A line of `watch -i`.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
enum Line {
    Watch(WatchArgs),
    Progress,
}

pub(super) async fn watch(
    args: WatchArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut session =
        Session { watchers: Vec::new(), lines: None, is_interactive: args.interactive };
    if !session.is_interactive {
        session.watchers.push(Watcher::new(args.with_key().map_err(Failure::usage)?));
    }
    let mut servers = Endpoints::new(client, client.connect().await?);
    // The reader keeps stdin locked, so it starts only after the login has read its password.
    session.lines = session.is_interactive.then(lines_of_stdin);
    // Each watcher resumes after the last revision that it has printed.
    let ended = retry(&mut servers, None, async |server| {
        match session.follow(client, server, stdout).await {
            Ok(Some(status)) => Err(status),
            finished => Ok(finished.map(drop)),
        }
    });
    ended.await.map_err(|status| Failure::new(describe(&status)))?
}

/// Reads on a detached thread, so that a blocked read does not delay the exit.
fn lines_of_stdin() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || {
        let lines = io::stdin().lock().split(b'\n').map_while(Result::ok);
        // Invalid UTF-8 is reported as an unknown command.
        let mut lines = lines.map(|line| String::from_utf8_lossy(&line).into_owned());
        lines.try_for_each(|line| sender.blocking_send(line))
    });
    lines
}

impl Session {
    /// Prints events until the stream ends, and returns its status. Returns `None` once there are
    /// no watchers and no more input.
    async fn follow(
        &mut self,
        client: &ClientArgs,
        mut server: Connection,
        stdout: &mut dyn io::Write,
    ) -> Result<Option<Status>, Failure> {
        // The stream is opened with the first watcher.
        while self.watchers.is_empty() {
            if self.next_request().await.is_none() {
                return Ok(None);
            }
        }
        let (requests, queued) = mpsc::channel(self.watchers.len());
        let gone = || Some(Status::unavailable("the server closed the stream"));
        for (at, watcher) in self.watchers.iter().enumerate().filter(|(_, it)| !it.is_over) {
            drop(requests.try_send(watcher.request(at)));
        }
        let mut answers = match server.watch_and_ask(queued).await {
            Ok(answers) => answers,
            Err(status) => return Ok(Some(status)),
        };
        loop {
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(answer)) => match stale_token(client, &answer) {
                        Some(status) => return Ok(Some(status)),
                        None => self.print_response(client, &answer, stdout)?,
                    },
                    Ok(None) => return Ok(gone()),
                    Err(status) => return Ok(Some(status)),
                },
                request = self.next_request(), if self.lines.is_some() => if let Some(request) = request
                    && requests.send(request).await.is_err() { return Ok(gone()) },
            }
        }
    }

    /// Returns the next request from the input, or `None` at its end.
    async fn next_request(&mut self) -> Option<pb::WatchRequest> {
        loop {
            let Some(line) = self.lines.as_mut()?.recv().await else {
                self.lines = None;
                return None;
            };
            match parse(&line) {
                Ok(Line::Watch(args)) => {
                    self.watchers.push(Watcher::new(args));
                    let at = self.watchers.len() - 1;
                    return Some(self.watchers[at].request(at));
                }
                Ok(Line::Progress) => {
                    let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                    return Some(pb::WatchRequest { request_union: Some(request) });
                }
                Err(reason) if line.trim().is_empty() => drop(reason),
                Err(reason) => drop(writeln!(io::stderr(), "{line}: {reason}")),
            }
        }
    }

    fn print_response(
        &mut self,
        client: &ClientArgs,
        answer: &pb::WatchResponse,
        stdout: &mut dyn io::Write,
    ) -> Result<(), Failure> {
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        if answer.canceled {
            let is_etcdctl = Program::current() == Program::Etcdctl;
            if is_etcdctl && client.write_out == Format::Json {
                client.output(stdout).watch(answer)?;
                stdout.flush()?;
            }
            let why = cancel_reason(answer, is_etcdctl);
            if !self.is_interactive {
                return Err(Failure::new(why));
            }
            // The other watchers continue.
            drop(writeln!(io::stderr(), "watch {}: {why}", answer.watch_id));
            if let Some(watcher) = self.watcher(answer.watch_id) {
                watcher.is_over = true;
            }
            return Ok(());
        }
        if let Some(watcher) = self.watcher(answer.watch_id) {
            if answer.created {
                watcher.next = if watcher.next == 0 { revision + 1 } else { watcher.next };
                return Ok(());
            }
            let last = answer.events.last().and_then(|event| event.kv.as_ref());
            watcher.next = last.map_or(revision, |pair| pair.mod_revision) + 1;
        }
        client.output(stdout).watch(answer)?;
        stdout.flush()?;
        self.watcher(answer.watch_id).map_or(Ok(()), |watcher| watcher.args.run_command(answer))
    }

    fn watcher(&mut self, id: i64) -> Option<&mut Watcher> {
        self.watchers.get_mut(usize::try_from(id - 1).ok()?)
    }
}

impl Watcher {
    fn new(args: WatchArgs) -> Self {
        Self { next: args.rev, args, is_over: false }
    }

    /// Builds the create request, with the watcher's index as its ID.
    fn request(&self, at: usize) -> pb::WatchRequest {
        let watch_id = i64::try_from(at).unwrap_or_default() + 1;
        self.args.request(watch_id, self.next)
    }
}

/// Returns the cause of a cancellation that a new login resolves. A stream keeps the token with
/// which it was opened, so all its watchers must move to a new one.
fn stale_token(client: &ClientArgs, answer: &pb::WatchResponse) -> Option<Status> {
    let status = answer.canceled.then(|| Status::failed_precondition(&answer.cancel_reason))?;
    (client.login.can_log_in() && classify(&status) == Some(Transient::StaleToken))
        .then_some(status)
}

/// Scripts match etcdctl's wording.
fn cancel_reason(answer: &pb::WatchResponse, is_etcdctl: bool) -> String {
    let (prefix, revision) = if is_etcdctl {
        ("watch is canceled by the server: ", "required revision")
    } else {
        ("", "the requested revision")
    };
    match answer.compact_revision {
        ..=0 => format!("{prefix}{}", answer.cancel_reason),
        oldest => format!(
            "{prefix}{revision} has been compacted; restart the watch at revision {oldest} or later"
        ),
    }
}

fn parse(line: &str) -> Result<Line, String> {
    let words = words(line)?;
    let line = arguments::parse_line(words).map_err(|error| {
        let text = error.to_string();
        let reason: Vec<&str> = text.lines().take_while(|line| !line.is_empty()).collect();
        let reason = reason.join(" ");
        format!(
            "{} (the commands are `watch` and `progress`)",
            reason.trim_start_matches("error: ")
        )
    })?;
    match line {
        Line::Watch(args) => Ok(Line::Watch(args.with_key()?)),
        Line::Progress => Ok(line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interactive_line_accepts_the_watch_flags() {
        let Ok(Line::Watch(args)) = parse("watch --prefix=true 'a b' --rev 7 -- echo \"x y\"")
        else {
            panic!("expected a watch command");
        };
        assert_eq!(args.key, Some("a b".into()));
        assert!(args.prefix && args.rev == 7 && args.command == ["echo", "x y"]);
        assert!(matches!(parse("progress"), Ok(Line::Progress)));
        assert_eq!(parse("watch 'a").unwrap_err(), "unterminated quote");
        assert!(parse("watch").unwrap_err().contains("required"));
        assert!(parse("unwatch a").unwrap_err().contains("unwatch"));
    }
}
