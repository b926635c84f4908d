//! The `top` command: a live view of the keys, clients and users that cause the most load.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    time::Duration,
};

use clap::{Args, ValueEnum};
use console::Term;
use kontiki_server::proto::kontikipb::{TopEntry, TopKind, TopRequest, TopResponse};
use serde::Serialize;
use tokio::time;
use tonic::Code;

use super::status;
use crate::{
    client::{ClientArgs, Connection, is_bad_password},
    duration,
    failure::Failure,
    output::{self, Format},
};

const EXAMPLES: &str = "\
Rates are averaged over at most the last 10 seconds on the queried servers, and exclude this
command's own requests. A watch counts as one request when it is created. If authentication is
enabled, only root can run this command.

Examples:
  kontiki top --cluster                 # combine all members; press Ctrl-C to exit
  kontiki top --depth 3 --sort time     # group by longer prefixes and sort by total time
  kontiki top --once -w json            # print one sample as JSON";

/// Rows per category if the terminal height is unknown.
const ROWS: usize = 10;

/// The minimum sampling window. A shorter one inflates rates, and an idle server restarts its
/// window when it is queried.
const TIME_MIN: Duration = Duration::from_secs(1);

/// The method that this command calls.
const OURS: &str = "Top";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TopArgs {
    /// Use the endpoints of all cluster members
    #[arg(long)]
    cluster: bool,

    /// Print once and exit; implied if stdout is not a terminal
    #[arg(long)]
    once: bool,

    /// Number of key segments to group by: /a/ has one, /a/b/ has two
    #[arg(long, value_name = "1-3", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3))]
    depth: u32,

    /// Column to sort by
    #[arg(long, value_enum, value_name = "COLUMN", default_value = "requests")]
    sort: Sort,

    /// Maximum rows per category (default: as many as fit the terminal)
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,

    /// Refresh interval
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = interval)]
    interval: Duration,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Sort {
    Requests,
    Bytes,
    Time,
}

fn interval(text: &str) -> Result<Duration, String> {
    match duration::parse(text)? {
        interval if Duration::from_millis(100) <= interval => Ok(interval),
        _ => Err("must be at least 100ms".to_owned()),
    }
}

/// Average rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
struct Rate {
    requests: f64,
    request_bytes: f64,
    answer_bytes: f64,
    /// The average number of requests in flight.
    busy: f64,
}

impl Rate {
    #[expect(clippy::cast_precision_loss, reason = "the average is only displayed")]
    fn of(entry: &TopEntry, microseconds: u64) -> Self {
        let seconds = (microseconds as f64 / 1e6).max(1e-3);
        Self {
            requests: entry.requests as f64 / seconds,
            request_bytes: entry.request_bytes as f64 / seconds,
            answer_bytes: entry.answer_bytes as f64 / seconds,
            busy: entry.microseconds as f64 / 1e6 / seconds,
        }
    }

    fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.request_bytes += other.request_bytes;
        self.answer_bytes += other.answer_bytes;
        self.busy += other.busy;
    }

    fn leave_out(&mut self, other: Self) {
        self.requests = (self.requests - other.requests).max(0.0);
        self.request_bytes = (self.request_bytes - other.request_bytes).max(0.0);
        self.answer_bytes = (self.answer_bytes - other.answer_bytes).max(0.0);
        self.busy = (self.busy - other.busy).max(0.0);
    }

    fn by(&self, sort: Sort) -> f64 {
        match sort {
            Sort::Requests => self.requests,
            Sort::Bytes => self.request_bytes + self.answer_bytes,
            Sort::Time => self.busy,
        }
    }

    /// The average request latency.
    fn latency(&self) -> Duration {
        let seconds = if 0.0 < self.requests { self.busy / self.requests } else { 0.0 };
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }
}

/// The totals for one name.
#[derive(Clone, Debug, Serialize)]
struct Row {
    name: String,
    #[serde(flatten)]
    all: Rate,
    methods: BTreeMap<String, Rate>,
}

/// The merged reports of all servers.
#[derive(Debug, Default, Serialize)]
struct Shown {
    total: Rate,
    prefixes: Vec<Row>,
    clients: Vec<Row>,
    users: Vec<Row>,
}

impl Shown {
    fn new(answers: &[TopResponse], args: &TopArgs, limit: usize) -> Self {
        let mut total = Rate::default();
        let mut rows = BTreeMap::<(TopKind, Vec<u8>), Row>::new();
        for TopResponse { microseconds, total: all, entries, .. } in answers {
            total.add(all.as_ref().map_or_else(Rate::default, |all| Rate::of(all, *microseconds)));
            for entry in entries {
                let rate = Rate::of(entry, *microseconds);
                if entry.method == OURS {
                    if entry.kind() == TopKind::Client {
                        total.leave_out(rate);
                    }
                    continue;
                }
                let name = output::visible(&entry.name);
                let new = Row { name, all: Rate::default(), methods: BTreeMap::new() };
                let row = rows.entry((entry.kind(), entry.name.to_vec())).or_insert(new);
                row.all.add(rate);
                row.methods.entry(entry.method.clone()).or_default().add(rate);
            }
        }
        let of = |kind: TopKind| {
            let mut rows: Vec<Row> = rows
                .iter()
                .filter(|((of, _), _)| *of == kind)
                .map(|(_, row)| row.clone())
                .collect();
            rows.sort_by(|a, b| b.all.by(args.sort).total_cmp(&a.all.by(args.sort)));
            rows.truncate(limit);
            rows
        };
        let (prefixes, clients) = (of(TopKind::Prefix), of(TopKind::Client));
        Self { total, prefixes, clients, users: of(TopKind::User) }
    }

    fn text(&self) -> String {
        let mut text = format!(
            "{} requests/s, {}/s in, {}/s out, {} mean latency\n",
            number(self.total.requests),
            bytes(self.total.request_bytes),
            bytes(self.total.answer_bytes),
            short(self.total.latency()),
        );
        for (heading, rows) in
            [("PREFIX", &self.prefixes), ("CLIENT", &self.clients), ("USER", &self.users)]
        {
            if rows.is_empty() {
                continue;
            }
            let cells = ["REQ/S", "IN/S", "OUT/S", "LATENCY"].map(str::to_owned);
            text += &line(heading, &cells, "METHODS");
            for row in rows {
                let cells = [
                    number(row.all.requests),
                    bytes(row.all.request_bytes),
                    bytes(row.all.answer_bytes),
                    short(row.all.latency()),
                ];
                text += &line(&row.name, &cells, &methods(row));
            }
        }
        text
    }
}

fn line(name: &str, cells: &[String; 4], methods: &str) -> String {
    let [requests, request_bytes, answer_bytes, each] = cells;
    let name = console::truncate_str(name, 40, "…");
    let name = console::pad_str(&name, 40, console::Alignment::Left, None);
    format!("{name} {requests:>8} {request_bytes:>9} {answer_bytes:>9} {each:>8}  {methods}\n")
}

/// The methods of a row, the most frequent first.
fn methods(row: &Row) -> String {
    let mut methods: Vec<_> = row.methods.iter().collect();
    methods.sort_by(|a, b| b.1.requests.total_cmp(&a.1.requests));
    let shares = methods.iter().map(|(name, rate)| {
        format!("{name} {:.0}%", 100.0 * rate.requests / row.all.requests.max(f64::MIN_POSITIVE))
    });
    if methods.len() == 1 { methods[0].0.clone() } else { shares.collect::<Vec<_>>().join(", ") }
}

fn number(value: f64) -> String {
    match value {
        _ if value < 10.0 => format!("{value:.1}"),
        _ if value < 100_000.0 => format!("{value:.0}"),
        _ => format!("{:.0}k", value / 1e3),
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and is only displayed")]
fn bytes(value: f64) -> String {
    output::size(value.round() as i64)
}

fn short(time: Duration) -> String {
    let millis = time.as_secs_f64() * 1e3;
    if millis < 1_000.0 { format!("{millis:.1}ms") } else { format!("{:.1}s", millis / 1e3) }
}

pub(super) async fn top(
    args: &TopArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let term = Term::stdout();
    let is_live = !args.once && client.write_out != Format::Json && term.features().is_attended();
    let endpoints = if args.cluster {
        let members = status::members(client).await?;
        members.iter().filter_map(|member| member.client_ur_ls.first().cloned()).collect()
    } else {
        client.endpoints.clone()
    };
    let mut servers = BTreeMap::new();
    if !is_live {
        let (answers, failures) = measure(&endpoints, &mut servers, args, client).await;
        let shown = Shown::new(&answers, args, args.limit.unwrap_or(ROWS));
        if !answers.is_empty() {
            match client.write_out {
                Format::Json => writeln!(
                    stdout,
                    "{}",
                    serde_json::to_string(&shown).map_err(io::Error::other)?
                )?,
                _ => write!(stdout, "{}", shown.text())?,
            }
        }
        return if failures.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(failures.join("\n       ")))
        };
    }
    loop {
        let was_connected = !servers.is_empty();
        let (answers, failures) = measure(&endpoints, &mut servers, args, client).await;
        if answers.is_empty() {
            // The tokens may have expired. Failed connections are replaced, with a new login.
            if was_connected {
                continue;
            }
            return Err(Failure::new(failures.join("\n       ")));
        }
        let (height, width) = term.size();
        let rows_max = usize::from(height).saturating_sub(failures.len() + 5) / 3;
        let shown = Shown::new(&answers, args, args.limit.unwrap_or(rows_max.max(1)));
        let mut screen = String::new();
        for line in failures.iter().map(String::as_str).chain(shown.text().lines()) {
            screen += &console::truncate_str(line, usize::from(width).max(1), "…");
            screen += "\n";
        }
        term.clear_screen()?;
        (&term).write_all(screen.as_bytes())?;
        time::sleep(args.interval).await;
    }
}

/// Queries each server, and repeats if a sampling window was too short.
async fn measure(
    endpoints: &[String],
    servers: &mut BTreeMap<String, Connection>,
    args: &TopArgs,
    client: &ClientArgs,
) -> (Vec<TopResponse>, Vec<String>) {
    let asked = query(endpoints, servers, args, client).await;
    let Some(missing) = missing_time(&asked.0) else { return asked };
    time::sleep(missing).await;
    query(endpoints, servers, args, client).await
}

/// The time until these sampling windows reach [`TIME_MIN`].
fn missing_time(answers: &[TopResponse]) -> Option<Duration> {
    let shortest = answers.iter().map(|answer| Duration::from_micros(answer.microseconds)).min()?;
    TIME_MIN.checked_sub(shortest).filter(|missing| !missing.is_zero())
}

/// Queries each server and reports failures. Connections are cached in `servers`.
async fn query(
    endpoints: &[String],
    servers: &mut BTreeMap<String, Connection>,
    args: &TopArgs,
    client: &ClientArgs,
) -> (Vec<TopResponse>, Vec<String>) {
    let (mut answers, mut failures) = (Vec::new(), Vec::new());
    for endpoint in endpoints {
        let server = match servers.remove(endpoint) {
            Some(server) => Ok(server),
            None => client.dial(endpoint).await,
        };
        let answer = match server {
            Ok(mut server) => {
                match time::timeout(client.command_timeout, server.top(TopRequest::new(args.depth)))
                    .await
                {
                    Ok(Ok(answer)) => {
                        servers.insert(endpoint.clone(), server);
                        Ok(answer)
                    }
                    Ok(Err(status)) if status.code() == Code::Unimplemented => {
                        Err("`top` is not supported by this server, which runs etcd or an older \
                             Kontiki release"
                            .to_owned())
                    }
                    Ok(Err(status)) => Err(crate::client::describe(&status)),
                    Err(_) => Err(format!("request timed out after {:?}", client.command_timeout)),
                }
            }
            Err(failure) if is_bad_password(&failure) => {
                failures.push(failure.to_string());
                break;
            }
            Err(failure) => Err(failure.to_string()),
        };
        match answer {
            Ok(answer) => answers.push(answer),
            Err(why) if why.contains(endpoint) => failures.push(why),
            Err(why) => failures.push(format!("{endpoint}: {why}")),
        }
    }
    (answers, failures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_sampling_window_causes_another_query() {
        let after = |microseconds| {
            let mut answer = TopResponse::default();
            answer.microseconds = microseconds;
            answer
        };
        assert_eq!(
            missing_time(&[after(7_000_000), after(300)]),
            Some(Duration::from_micros(999_700))
        );
        assert_eq!(missing_time(&[after(7_000_000), after(1_000_000)]), None);
        assert_eq!(missing_time(&[]), None);
    }

    #[test]
    fn numbers_are_abbreviated() {
        assert_eq!(
            [0.04, 9.94, 10.4, 99_999.0, 123_456.0].map(number),
            ["0.0", "9.9", "10", "99999", "123k"]
        );
        assert_eq!(
            [0.0, 999.0, 1_000.0, 12_345.0, 2.5e9].map(bytes),
            ["0 B", "999 B", "1.0 kB", "12 kB", "2.5 GB"]
        );
        assert_eq!(short(Duration::from_micros(1_250)), "1.2ms");
        assert_eq!(short(Duration::from_millis(2_500)), "2.5s");
    }
}
