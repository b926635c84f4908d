//! What `status` shows on a terminal: a table of the members, and the cluster's failure tolerance.

use std::{
    borrow::Cow,
    io::{self, Write},
};

use console::{Alignment, measure_text_width, pad_str};
use kontiki_server::proto::{
    etcdserverpb::{Member, StatusResponse},
    kontikipb::{HealthProblem, HealthResponse, MemberHealth, RedundancyResponse},
};
use textwrap::{Options, WordSplitter};

use super::{StatusError, member_name, text, visible};

/// The width of the output, in columns.
const WIDTH: usize = 100;

/// A longer name is abbreviated, to leave space for the last column.
const NAME_WIDTH_MAX: usize = 22;

/// The last column keeps this width even if the others leave less.
const LAST_WIDTH_MIN: usize = 24;

const GAP: &str = "  ";

/// The responses of one member.
#[derive(Debug)]
pub(crate) struct Observed<'a> {
    pub(crate) status: &'a StatusResponse,
    /// `None` if the request has failed, as it does with etcd.
    pub(crate) health: Option<HealthResponse>,
}

/// Everything that is known about a cluster.
#[derive(Debug)]
pub(crate) struct Overview<'a> {
    pub(crate) members: &'a [Member],
    pub(crate) redundancy: &'a RedundancyResponse,
    pub(crate) observed: Vec<Observed<'a>>,
}

impl Observed<'_> {
    fn id(&self) -> u64 {
        self.status.header.map_or(0, |header| header.member_id)
    }
}

impl Overview<'_> {
    pub(crate) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut members: Vec<&Member> = self.members.iter().collect();
        members.sort_by_key(|member| &member.name);
        let rows: Vec<_> = members.iter().map(|member| self.member_row(member)).collect();
        draw(out, ["NAME", "ID", "ROLE", "LAG", "DB SIZE", "PROBLEMS"], &rows)?;
        writeln!(out)?;
        if let Some(leader) = self.leader() {
            let StatusResponse { raft_term, raft_index, .. } = leader.status;
            let name = self.short_name(leader.id());
            writeln!(out, "Leader: {name}, in term {raft_term}, at index {raft_index}")?;
        }
        self.write_tolerance(out)?;
        let observed = members.iter().filter_map(|member| self.of(member.id));
        for member in observed.clone() {
            self.write_errors(member, out)?;
        }
        let is_unavailable = self
            .health()
            .is_some_and(|view| view.tolerated_failures == Some(-1) && !lacks_only_space(view));
        if self.leader().is_none() || is_unavailable {
            writeln!(out, "\nWhat each responding member knows:")?;
            let rows: Vec<_> = observed.map(|member| self.knowledge_row(member)).collect();
            let heading = ["NAME", "TERM", "COMMITTED", "LAST INDEX", "LAST TERM", "PEERS"];
            draw(out, heading, &rows)?;
        }
        Ok(())
    }

    /// Writes how many failures the cluster tolerates, and what limits that number.
    pub(crate) fn write_tolerance(&self, out: &mut dyn Write) -> io::Result<()> {
        let Some(health) = self.health() else {
            return writeln!(out, "Failures tolerated: unknown (no member reports it)");
        };
        let mut line = match health.tolerated_failures {
            Some(count @ 0..) => format!("{count} of {}", health.tolerated_failures_max),
            Some(_) if lacks_only_space(health) => {
                "none, and writes are rejected for lack of space".to_owned()
            }
            Some(_) => "none, and there is no usable quorum".to_owned(),
            None => "unknown".to_owned(),
        };
        let limiting = health.member(health.limited_by).filter(|member| member.id != 0);
        if let Some((member, problem)) = limiting.and_then(|it| Some((it, it.problems.first()?))) {
            line += &format!(" ({} {})", member_name(&member.name, member.id), describe(problem));
        }
        write_wrapped(out, &format!("Failures tolerated: {line}"))
    }

    /// Writes the status errors of a member, which include the remedies.
    fn write_errors(&self, member: &Observed<'_>, out: &mut dyn Write) -> io::Result<()> {
        for error in &member.status.errors {
            // The table shows alarms, and etcd's own errors repeat that there is no leader.
            if let Some(text) = error.strip_prefix("kontiki: ") {
                write_wrapped(
                    out,
                    &format!("{}: {}", self.short_name(member.id()), visible(text)),
                )?;
            }
        }
        Ok(())
    }

    fn of(&self, id: u64) -> Option<&Observed<'_>> {
        self.observed.iter().find(|member| member.id() == id)
    }

    /// Returns the leader of the latest term, if it has responded.
    fn leader(&self) -> Option<&Observed<'_>> {
        let leaders = self.observed.iter().filter(|it| it.status.leader == it.id());
        leaders.max_by_key(|leader| leader.status.raft_term)
    }

    /// Returns the leader's view, or else the view of the member that can count the most voters.
    fn health(&self) -> Option<&HealthResponse> {
        let views = self.observed.iter().filter_map(|member| member.health.as_ref());
        let best = views.max_by_key(|view| (view.leader != 0, view.tolerated_failures));
        self.leader().and_then(|leader| leader.health.as_ref()).or(best)
    }

    fn short_name(&self, id: u64) -> String {
        let member = self.members.iter().find(|member| member.id == id);
        abbreviated(member_name(member.map_or("", |member| &member.name), id))
    }

    fn member_row(&self, member: &Member) -> [String; 6] {
        let is_witness = self.redundancy.is_witness(member.id);
        let leader = self.leader().map(Observed::id).or(self.health().map(|view| view.leader));
        let role = match leader {
            _ if member.is_learner => "learner",
            _ if is_witness => "witness",
            Some(leader) if leader == member.id => "leader",
            Some(1..) => "follower",
            _ => "voter",
        };
        // A witness has no data, whereas the data of a silent member is unknown.
        let missing = || if is_witness { "-" } else { "?" }.to_owned();
        let data = self.of(member.id).filter(|_| !is_witness);
        let problems = self.problems(member.id);
        [
            self.short_name(member.id),
            format!("{:x}", member.id),
            role.to_owned(),
            self.lag(member.id).filter(|_| !is_witness).map_or_else(missing, |it| it.to_string()),
            data.map_or_else(missing, |member| text::size(member.status.db_size)),
            if problems.is_empty() { "none".to_owned() } else { problems.join(", ") },
        ]
    }

    /// Returns how many entries the member has applied fewer than the most advanced one.
    fn lag(&self, id: u64) -> Option<u64> {
        // The indexes of one view are measured at nearly the same time, unlike the statuses.
        let reported = self.health().and_then(|view| {
            let highest = view.members.iter().filter_map(|member| member.applied_index).max()?;
            Some(highest - view.member(id)?.applied_index?)
        });
        reported.or_else(|| {
            let highest = self.observed.iter().map(|it| it.status.raft_applied_index).max()?;
            Some(highest - self.of(id)?.status.raft_applied_index)
        })
    }

    fn problems(&self, id: u64) -> Vec<String> {
        let own = self.of(id);
        // Without a leader, no view is authoritative, and each member knows itself best.
        let own_view = own.and_then(|it| it.health.as_ref()).filter(|_| self.leader().is_none());
        let reported = own_view.or(self.health()).and_then(|view| view.member(id));
        let slowness = reported.and_then(|member| member.slowness.as_ref());
        let reported = reported.map_or(&[][..], |member| &member.problems);
        let mut problems: Vec<String> = reported.iter().chain(slowness).map(describe).collect();
        if !reported.iter().any(HealthProblem::is_unreachable) {
            let silence = match self.redundancy.witness(id) {
                Some(witness) if self.redundancy.is_leader && !witness.is_active => {
                    Some("does not respond to the leader")
                }
                None if own.is_none() => Some("does not respond to this client"),
                _ => None,
            };
            problems.extend(silence.map(str::to_owned));
        }
        if own.is_some_and(|member| member.status.leader == 0) {
            problems.push("has no leader".to_owned());
        }
        // Every member lists the alarms of all members.
        for error in self.observed.iter().flat_map(|member| &member.status.errors) {
            if let StatusError::Alarm { member, name } = StatusError::parse(error) {
                let alarm = format!("has the alarm {}", visible(name));
                // A manual alarm may name no member. It affects all of them.
                let is_general = self.members.iter().all(|it| it.id != member);
                if (member == id || is_general && own.is_some()) && !problems.contains(&alarm) {
                    problems.push(alarm);
                }
            }
        }
        problems
    }

    fn knowledge_row(&self, member: &Observed<'_>) -> [String; 6] {
        let mut peers = vec![match member.status.leader {
            0 => "knows no leader".to_owned(),
            leader => format!("its leader is {}", self.short_name(leader)),
        }];
        if let Some(view) = &member.health {
            let others = view.members.iter().filter(|peer| peer.id != member.id());
            let (lost, reached): (Vec<_>, Vec<_>) =
                others.partition(|peer| peer.problems.iter().any(HealthProblem::is_unreachable));
            for (verb, group) in [("reaches", reached), ("cannot reach", lost)] {
                let names: Vec<_> = group.iter().map(|peer| self.short_name(peer.id)).collect();
                peers.extend((!names.is_empty()).then(|| format!("{verb} {}", names.join(", "))));
            }
        }
        let known = |value: Option<u64>| value.map_or("?".to_owned(), |it| it.to_string());
        [
            self.short_name(member.id()),
            member.status.raft_term.to_string(),
            member.status.raft_index.to_string(),
            known(member.health.as_ref().map(|view| view.last_index)),
            known(member.health.as_ref().map(|view| view.last_term)),
            peers.join("; "),
        ]
    }
}

/// Whether the leader reaches a quorum, but that needs full members. They still confirm reads.
fn lacks_only_space(view: &HealthResponse) -> bool {
    let is_full =
        |voter: &MemberHealth| voter.problems.iter().any(|problem| problem.name == "disk_full");
    let is_working = |voter: &MemberHealth| {
        let is_unreachable = voter.problems.iter().any(HealthProblem::is_unreachable);
        voter.problems.is_empty() || (is_full(voter) && !is_unreachable)
    };
    let voters = || view.members.iter().filter(|member| member.is_voter);
    let working = voters().filter(|voter| is_working(voter)).count();
    view.leader != 0 && voters().any(is_full) && voters().count() / 2 < working
}

/// The description may contain the name of a member, which any text can be.
fn describe(problem: &HealthProblem) -> String {
    visible(&problem.description)
}

/// Keeps both ends of a long name, because names often differ only in a suffix.
fn abbreviated(name: String) -> String {
    let mut chars: Vec<char> = name.chars().collect();
    let mut shown = name;
    while NAME_WIDTH_MAX < measure_text_width(&shown) {
        chars.remove(chars.len() / 2);
        let (head, tail) = chars.split_at(chars.len() / 2);
        shown = head.iter().chain(&['…']).chain(tail).collect();
    }
    shown
}

/// Draws left-aligned columns. The last one wraps.
pub(crate) fn draw<const N: usize>(
    out: &mut dyn Write,
    heading: [&str; N],
    rows: &[[String; N]],
) -> io::Result<()> {
    let heading = heading.map(str::to_owned);
    let rows = || [&heading].into_iter().chain(rows);
    let width = |column: usize| rows().map(|row| measure_text_width(&row[column])).max();
    for row in rows() {
        let Some((last, cells)) = row.split_last() else { continue };
        let mut start = String::new();
        for (column, cell) in cells.iter().enumerate() {
            start += &pad_str(cell, width(column).unwrap_or(0), Alignment::Left, None);
            start += GAP;
        }
        let indent = measure_text_width(&start);
        for line in wrap(last, WIDTH.saturating_sub(indent).max(LAST_WIDTH_MIN)) {
            writeln!(out, "{start}{line}")?;
            start = " ".repeat(indent);
        }
    }
    Ok(())
}

fn write_wrapped(out: &mut dyn Write, text: &str) -> io::Result<()> {
    writeln!(out, "{}", wrap(text, WIDTH - GAP.len()).join(&format!("\n{GAP}")))
}

/// Breaks `text` at spaces, and within a word only if that is wider than a line. Names and flags
/// contain hyphens.
fn wrap(text: &str, width: usize) -> Vec<Cow<'_, str>> {
    textwrap::wrap(text, Options::new(width).word_splitter(WordSplitter::NoHyphenation))
}

#[cfg(test)]
mod tests {
    use kontiki_server::proto::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn long_names_and_many_problems_fit_the_width_with_hexadecimal_ids() {
        let ids = [u64::MAX, u64::MAX - 1];
        let name = |id: u64| format!("{}-{}", "メンバー".repeat(20), id % 10);
        let members = ids.map(|id| Member { id, name: name(id), ..Member::default() });
        let mut problem = HealthProblem::default();
        problem.description = format!("cannot reach {}", name(ids[1]));
        let mut member = MemberHealth::default();
        member.id = ids[0];
        member.problems = vec![problem; 3];
        let mut health = HealthResponse::default();
        health.members = vec![member];
        health.limited_by = ids[0];
        health.last_index = 1 << 40;
        let status = StatusResponse {
            header: Some(ResponseHeader { member_id: ids[0], ..ResponseHeader::default() }),
            raft_index: 1 << 40,
            errors: vec![
                format!("memberID:{} alarm:NOSPACE ", ids[1]),
                format!("kontiki: {}\x1b[2J", "a remedy ".repeat(30)),
            ],
            ..StatusResponse::default()
        };
        let observed = vec![Observed { status: &status, health: Some(health) }];
        let redundancy = &RedundancyResponse::default();
        let mut out = Vec::new();
        Overview { members: &members, redundancy, observed }.write(&mut out).unwrap();
        let out = String::from_utf8(out).unwrap();
        assert!(out.lines().all(|line| measure_text_width(line) <= WIDTH), "{out}");
        for part in ["-5 ", "-4 ", "fffffffffffffffe", "NOSPACE", "knows no leader"] {
            assert!(out.contains(part), "{part}: {out}");
        }
        assert!(!out.contains(&ids[1].to_string()) && !out.contains('\x1b'), "{out}");
    }

    #[test]
    fn full_disks_are_not_called_a_lost_quorum() {
        let voter = |name: &str| {
            let mut problem = HealthProblem::default();
            problem.name = name.to_owned();
            let mut member = MemberHealth::default();
            member.is_voter = true;
            member.problems.extend((!name.is_empty()).then_some(problem));
            member
        };
        for (problems, expected) in [
            (["disk_full", "disk_full", "disk_full"], "writes are rejected for lack of space"),
            (["", "disk_full", "unreachable"], "writes are rejected for lack of space"),
            (["disk_full", "unreachable", "unreachable"], "there is no usable quorum"),
        ] {
            let mut health = HealthResponse::default();
            health.leader = 1;
            health.tolerated_failures = Some(-1);
            health.members = problems.map(voter).into();
            let status = &StatusResponse::default();
            let observed = vec![Observed { status, health: Some(health) }];
            let redundancy = &RedundancyResponse::default();
            let mut out = Vec::new();
            Overview { members: &[], redundancy, observed }.write_tolerance(&mut out).unwrap();
            let out = String::from_utf8(out).unwrap();
            assert_eq!(out, format!("Failures tolerated: none, and {expected}\n"));
        }
    }
}
