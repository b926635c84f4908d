//! Parses a trace (`docs/internals/trace-format.md`) into the state of every server at each remark.

use std::collections::BTreeMap;

use serde_json::Value;

/// The state of a node at one point in a trace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Server {
    /// Whether the process is running.
    pub is_up: bool,
    /// The role: `follower`, `pre-candidate`, `candidate`, `leader` or `stopped`.
    pub role: String,
    /// The current term.
    pub term: u64,
    /// The term of each log entry, starting at index 1.
    pub log: Vec<u64>,
    /// The commit index.
    pub commit: u64,
}

/// An annotation in a trace and the cluster's state at that time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The virtual time since the start of the run, in nanoseconds.
    pub at: u64,
    /// The annotation's text.
    pub remark: String,
    /// The state of each node, by node ID.
    pub servers: BTreeMap<u64, Server>,
    /// The partitioned links, as `(sender, receiver)` pairs.
    pub cut: Vec<(u64, u64)>,
}

impl Moment {
    /// Returns the leader with the highest term, if any.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        let leading = self.servers.iter().filter(|(_, it)| it.is_up && it.role == "leader");
        leading.max_by_key(|(_, it)| it.term).map(|(&id, _)| id)
    }

    /// Returns the terms of a node's log entries, or an empty slice if the node is unknown.
    #[must_use]
    pub fn log(&self, id: u64) -> &[u64] {
        self.servers.get(&id).map_or(&[], |server| &server.log)
    }

    /// Returns a node's commit index.
    #[must_use]
    pub fn commit(&self, id: u64) -> u64 {
        self.servers.get(&id).map_or(0, |server| server.commit)
    }

    /// Returns the number of nodes whose log contains this entry.
    #[must_use]
    pub fn holders(&self, index: usize, term: u64) -> usize {
        let holds = |server: &&Server| server.log.get(index - 1) == Some(&term);
        self.servers.values().filter(holds).count()
    }
}

/// Returns the cluster's state at each annotation and at the end of a trace. If the run failed, the
/// last element contains the failure message.
#[must_use]
pub fn moments(trace: &str) -> Vec<Moment> {
    let mut now = Moment::default();
    let mut found = Vec::new();
    for line in trace.lines().filter_map(Line::parse) {
        let Some(event) = line.text("event") else { continue };
        now.at = line.number("at");
        match event {
            "remark" | "end" | "failure" => {
                let remark = line.text("text").or_else(|| line.text("what"));
                found.push(Moment { remark: remark.unwrap_or_default().to_owned(), ..now.clone() });
            }
            "cut" => now.cut.push((line.number("from"), line.number("to"))),
            "heal" => {
                let link = (line.number("from"), line.number("to"));
                now.cut.retain(|cut| *cut != link);
            }
            _ if line.has("node") => {
                now.servers.entry(line.number("node")).or_default().follow(event, &line);
            }
            _ => {}
        }
    }
    found
}

/// Returns each role change: the time, the server and its new state.
pub(super) fn servers_after(trace: &str) -> Vec<(u64, u64, Server)> {
    let mut servers: BTreeMap<u64, Server> = BTreeMap::new();
    let mut found = Vec::new();
    for line in trace.lines().filter_map(Line::parse) {
        let (Some(event), true) = (line.text("event"), line.has("node")) else {
            continue;
        };
        let id = line.number("node");
        let server = servers.entry(id).or_default();
        let before = (server.is_up, server.role.clone(), server.term);
        server.follow(event, &line);
        if before != (server.is_up, server.role.clone(), server.term) {
            found.push((line.number("at"), id, server.clone()));
        }
    }
    found
}

impl Server {
    fn follow(&mut self, event: &str, line: &Line) {
        match event {
            "open" => {
                let last = line.entry("last").0;
                let runs = line.list("runs");
                let firsts: Vec<(u64, u64)> = runs.filter_map(Value::as_str).map(entry).collect();
                let term_at = |index| firsts.iter().rfind(|run| run.0 <= index).map(|run| run.1);
                self.log = (1..=last).filter_map(term_at).collect();
                self.is_up = true;
                "follower".clone_into(&mut self.role);
                self.term = line.number("term");
                self.commit = line.number("commit");
            }
            "write" => {
                if line.has("first") {
                    let before = line.number("first").saturating_sub(1);
                    self.log.truncate(usize::try_from(before).unwrap_or(usize::MAX));
                    self.log.extend(line.list("terms").filter_map(Value::as_u64));
                }
                if line.has("term") {
                    self.term = line.number("term");
                }
            }
            "role" => {
                line.text("role").unwrap_or_default().clone_into(&mut self.role);
                self.term = line.number("term");
            }
            "commit" => self.commit = line.number("index"),
            "kill" | "power_loss" => self.is_up = false,
            _ => {}
        }
    }
}

/// One event of a trace.
#[derive(Debug)]
struct Line(Value);

impl Line {
    fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().map(Self)
    }

    fn has(&self, key: &str) -> bool {
        self.0.get(key).is_some()
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.0[key].as_str()
    }

    /// Returns 0 if the field is missing.
    fn number(&self, key: &str) -> u64 {
        self.0[key].as_u64().unwrap_or_default()
    }

    fn entry(&self, key: &str) -> (u64, u64) {
        self.text(key).map_or((0, 0), entry)
    }

    fn list(&self, key: &str) -> impl Iterator<Item = &Value> {
        self.0[key].as_array().into_iter().flatten()
    }
}

/// Parses an entry's index and term, such as `5@3`.
fn entry(text: &str) -> (u64, u64) {
    let (index, term) = text.split_once('@').unwrap_or((text, "0"));
    (index.parse().unwrap_or_default(), term.parse().unwrap_or_default())
}
