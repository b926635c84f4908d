//! `admin status`: combines the reports of the nodes into one view of their cluster.

use std::{cmp::Reverse, collections::BTreeSet, io};

use kontiki::health::Problem;
use kontiki_http::operator::{MemberReport, NodeReport};

use super::{databases, nodes::Survey, printer::Printer};
use crate::{failure::Failure, output::visible};

const HEADING: [&str; 8] =
    ["ID", "ADDRESS", "ROLE", "CONTEXT", "APPLIED", "LAST ENTRY", "VERSION", "PROBLEMS"];

/// A longer context is cut off. JSON has all of it.
const CONTEXT_WIDTH_MAX: usize = 24;

const RUNBOOK: &str = "docs/library/recovery.md#permanent-loss-of-quorum";

pub(super) fn show(survey: &Survey, out: &mut Printer<'_>) -> Result<(), Failure> {
    let is_alone = survey.clusters().len() == 1;
    out.print(survey, |out| {
        for (position, id) in survey.clusters().into_iter().enumerate() {
            if position != 0 {
                out.line("")?;
            }
            let reports = survey.reports().filter(|report| report.cluster == id).collect();
            Cluster::new(reports, is_alone).map_or(Ok(()), |cluster| cluster.write(out))?;
        }
        survey
            .errors()
            .try_for_each(|error| out.line(&format!("No status from {}", visible(&error))))
    })?;
    survey.check_one_cluster()
}

/// The nodes of one cluster that have responded.
struct Cluster<'a> {
    reports: Vec<&'a NodeReport>,
    /// The report that is most likely to be current.
    view: &'a NodeReport,
    /// Whether no other cluster has responded, such as one that was already rebuilt from this one.
    is_alone: bool,
}

impl<'a> Cluster<'a> {
    fn new(reports: Vec<&'a NodeReport>, is_alone: bool) -> Option<Self> {
        let view = reports.iter().copied().max_by_key(|report| {
            let leads = report.leader == Some(report.id);
            let led_in = live_leader(report).map(|_| report.term);
            (report.member(report.id).is_some(), led_in, leads, report.last_term, report.last_index)
        })?;
        Some(Self { reports, view, is_alone })
    }

    fn own_report(&self, id: u64) -> Option<&'a NodeReport> {
        self.reports.iter().copied().find(|report| report.id == id)
    }

    fn write(&self, out: &mut Printer<'_>) -> io::Result<()> {
        let NodeReport { cluster, term, members, .. } = self.view;
        out.table(HEADING, &Vec::from_iter(members.iter().map(|member| self.row(member))))?;
        out.line(&format!("\nCluster: {}", visible(cluster)))?;
        out.line(&match live_leader(self.view) {
            Some(leader) => format!("Leader: n{leader}, in term {term}"),
            None => "Leader: none".to_owned(),
        })?;
        out.line(&format!("Failures tolerated: {}", self.tolerance()))?;
        self.notes().iter().try_for_each(|note| out.line(note))
    }

    fn row(&self, member: &MemberReport) -> [String; 8] {
        let role = match live_leader(self.view) {
            _ if member.is_witness => "witness",
            _ if !member.is_voter => "learner",
            Some(leader) if leader == member.id => "leader",
            Some(_) => "follower",
            None => "voter",
        };
        // A witness has no data, whereas the data of a silent member is unknown.
        let cell = |value: Option<String>| match member.is_witness {
            true => "-".to_owned(),
            false => value.unwrap_or_else(|| "?".to_owned()),
        };
        let own = self.own_report(member.id);
        let applied = own.map(|own| own.applied_index).or(member.applied_index);
        let version =
            own.map(|own| own.version.map_or("-".to_owned(), |number| number.to_string()));
        let context = visible(if member.context.is_empty() { "-" } else { &member.context });
        let problems = self.problems(member);
        [
            format!("n{}", member.id),
            visible(&member.address),
            role.to_owned(),
            console::truncate_str(&context, CONTEXT_WIDTH_MAX, "…").into_owned(),
            cell(applied.map(|index| index.to_string())),
            own.map_or("?".to_owned(), |own| format!("{}@{}", own.last_index, own.last_term)),
            cell(version),
            if problems.is_empty() { "none".to_owned() } else { problems.join(", ") },
        ]
    }

    /// A member knows some of its problems only itself.
    fn problems(&self, member: &MemberReport) -> Vec<String> {
        let own = self.own_report(member.id).and_then(|report| report.member(member.id));
        // A partitioned member reports links that its peers report as its absence.
        let is_reached = !has(member, Problem::Unreachable);
        let own = own.into_iter().flat_map(|own| &own.problems);
        let own = own.filter(|problem| is_reached || problem.name != "no_link");
        let reported = member.problems.iter().chain(own);
        let differences = self.view.differences.iter().filter(|found| found.member == member.id);
        let mut problems: Vec<String> = (reported.map(|problem| visible(&problem.description)))
            .chain(differences.map(databases::describe))
            .collect();
        let mut seen = BTreeSet::new();
        problems.retain(|problem| seen.insert(problem.clone()));
        problems
    }

    fn tolerance(&self) -> String {
        match self.view.tolerance {
            Some(count @ 0..) => format!("{count} of {}", self.view.full_tolerance),
            Some(_) => "none, and there is no usable quorum".to_owned(),
            None => "unknown".to_owned(),
        }
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        // Only the nodes that have a migration know what it waits for.
        let current = self.reports.iter().filter(|report| self.view.member(report.id).is_some());
        let migrations = current.map(|report| &report.migration);
        let awaited: BTreeSet<u64> =
            migrations.clone().flat_map(|migration| migration.waits_for.clone()).collect();
        if !awaited.is_empty() {
            notes.push(format!("Migration: waits for {}", names(awaited)));
        }
        let failures: BTreeSet<_> = migrations.flat_map(|migration| &migration.failure).collect();
        notes.extend(failures.into_iter().map(|cause| format!("Migration: {}", visible(cause))));
        for report in self.reports.iter().filter(|report| report.is_removed) {
            notes.push(format!("n{} was removed from the cluster; stop its process.", report.id));
        }
        let voters = self.view.members.iter().filter(|member| member.is_voter).count();
        if voters < self.view.members.len().min(3) {
            notes.push("Too few members vote to tolerate a failure. With seeds, a learner is promoted once it has caught up.".to_owned());
        }
        let unlisted = self.view.members.iter().filter(|member| {
            self.own_report(member.id).is_none() && !has(member, Problem::Unreachable)
        });
        let unlisted: Vec<u64> = unlisted.map(|member| member.id).collect();
        if !unlisted.is_empty() {
            notes.push(format!("For the missing values, add to --endpoints: {}", names(unlisted)));
        }
        // Another member's position could change the choice of the survivor.
        let survivor = self.survivor().filter(|_| self.has_all_survivors());
        notes.extend(
            (self.is_alone && self.has_lost_quorum()).then(|| self.rebuild_advice(survivor)),
        );
        notes
    }

    /// Whether the voters that are unreachable keep the others from electing a leader.
    fn has_lost_quorum(&self) -> bool {
        let lacks_votes = self.view.members.iter().any(|member| {
            member.is_voter
                && (has(member, Problem::Unreachable) || has(member, Problem::LogCorrupt))
        });
        live_leader(self.view).is_none() && self.view.tolerance == Some(-1) && lacks_votes
    }

    fn has_all_survivors(&self) -> bool {
        self.view.members.iter().all(|member| {
            member.is_witness
                || has(member, Problem::Unreachable)
                || self.own_report(member.id).is_some()
        })
    }

    /// Returns the data node with the most up-to-date log (§5.4.1), unless its data is in doubt.
    fn survivor(&self) -> Option<u64> {
        let data_nodes = self.reports.iter().filter_map(|report| {
            Some((*report, report.member(report.id).filter(|own| !own.is_witness)?))
        });
        let defects = [Problem::LogCorrupt, Problem::StateCorrupt, Problem::NeedsSnapshot];
        let (best, own) = data_nodes.clone().max_by_key(|(report, own)| {
            let is_intact = !defects.iter().any(|defect| has(own, *defect));
            (report.last_term, report.last_index, is_intact, own.is_voter, Reverse(report.id))
        })?;
        // A database can be ahead of its corrupt log.
        let has_everything =
            data_nodes.into_iter().all(|(report, _)| report.applied_index <= best.last_index);
        (has_everything && !defects.iter().any(|defect| has(own, *defect))).then_some(best.id)
    }

    fn rebuild_advice(&self, survivor: Option<u64>) -> String {
        let cluster = visible(&self.view.cluster);
        let choice = match survivor {
            Some(id) => format!(
                "Of the responding nodes, n{id} has the latest entry:\n  KONTIKI_REBUILD={cluster}:n{id}"
            ),
            None => format!(
                "Choose the survivor as described there:\n  KONTIKI_REBUILD={cluster}:MEMBER"
            ),
        };
        format!(
            "\nStart the missing members. Only if they are lost for good, rebuild the cluster, which can \
             lose writes.\nFirst read {RUNBOOK}.\n{choice}"
        )
    }
}

/// A learner holds no elections, so it keeps naming a leader that it can no longer reach.
fn live_leader(report: &NodeReport) -> Option<u64> {
    let is_lost = |id: u64| report.member(id).is_some_and(|it| has(it, Problem::Unreachable));
    report.leader.filter(|id| !is_lost(*id))
}

fn has(member: &MemberReport, problem: Problem) -> bool {
    member.problems.iter().any(|found| found.name == problem.name())
}

fn names(ids: impl IntoIterator<Item = u64>) -> String {
    Vec::from_iter(ids.into_iter().map(|id| format!("n{id}"))).join(", ")
}

#[cfg(test)]
mod tests {
    use kontiki_http::operator::ProblemReport;

    use super::{super::printer::Format, *};

    /// The report of `id` in a cluster of five, of which only n1 and n2 run.
    fn survivor(id: u64, last_index: u64, last_term: u64) -> NodeReport {
        let mut report = NodeReport::default();
        report.cluster = "00000000000000c1".to_owned();
        report.id = id;
        report.last_index = last_index;
        report.last_term = last_term;
        report.tolerance = Some(-1);
        report.members = vec![MemberReport::default(); 5];
        for (member, id) in report.members.iter_mut().zip(1..) {
            member.id = id;
            member.is_voter = true;
            member.problems.extend((2 < id).then(|| problem(Problem::Unreachable)));
        }
        report
    }

    fn problem(problem: Problem) -> ProblemReport {
        let mut report = ProblemReport::default();
        report.name = problem.name().to_owned();
        report.description = problem.to_string();
        report
    }

    fn text(reports: &[NodeReport]) -> String {
        let mut bytes = Vec::new();
        let out = &mut Printer { stdout: &mut bytes, format: Format::Simple };
        Cluster::new(reports.iter().collect(), true).unwrap().write(out).unwrap();
        String::from_utf8(bytes).unwrap()
    }

    fn suggestion(reports: &[NodeReport]) -> Option<String> {
        Some(text(reports).split_once("KONTIKI_REBUILD=00000000000000c1:")?.1.trim().to_owned())
    }

    #[test]
    fn the_survivor_has_the_highest_term_and_then_the_highest_index() {
        assert_eq!(suggestion(&[survivor(1, 120, 3), survivor(2, 105, 4)]).unwrap(), "n2");
        assert_eq!(suggestion(&[survivor(1, 120, 4), survivor(2, 105, 4)]).unwrap(), "n1");
    }

    #[test]
    fn no_survivor_is_named_while_the_choice_is_in_doubt() {
        let reports = || [survivor(1, 120, 4), survivor(2, 105, 4)];
        assert_eq!(suggestion(&reports()[1..]).unwrap(), "MEMBER");
        let mut corrupt = reports();
        corrupt[0].members[0].problems.push(problem(Problem::StateCorrupt));
        assert_eq!(suggestion(&corrupt).unwrap(), "MEMBER");
        let mut ahead = reports();
        ahead[1].applied_index = 121;
        assert_eq!(suggestion(&ahead).unwrap(), "MEMBER");
        let mut witness = reports();
        witness[0].members[0].is_witness = true;
        assert_eq!(suggestion(&witness).unwrap(), "n2");
    }

    #[test]
    fn no_rebuild_is_suggested_while_any_node_knows_a_leader() {
        let mut reports = [survivor(1, 120, 4), survivor(2, 105, 4)];
        reports[1].leader = Some(3);
        reports[1].members[2].problems.clear();
        assert_eq!(suggestion(&reports), None);
    }

    #[test]
    fn a_learner_with_a_lost_leader_neither_hides_the_rebuild_nor_wins_a_tie() {
        let mut reports = [survivor(1, 120, 4), survivor(2, 120, 4)];
        reports[0].leader = Some(3);
        reports.iter_mut().for_each(|report| report.members[0].is_voter = false);
        assert_eq!(suggestion(&reports).unwrap(), "n2");
        assert!(text(&reports[..1]).contains("Leader: none"));
    }

    #[test]
    fn missing_voters_are_pointed_out_while_there_are_learners() {
        let mut reports = [survivor(1, 9, 1)];
        assert!(!text(&reports).contains("Too few members vote"));
        reports[0].members[2..].iter_mut().for_each(|member| member.is_voter = false);
        assert!(text(&reports).contains("Too few members vote"));
    }

    #[test]
    fn a_migration_is_shown_even_if_the_leader_lacks_it_and_its_text_stays_text() {
        let mut reports = [survivor(1, 9, 1), survivor(2, 9, 1)];
        reports[0].leader = Some(1);
        reports[0].members[0].address = "\u{1b}[2J".to_owned();
        reports[1].migration.waits_for = vec![1, 3];
        reports[1].migration.failure = Some("no such table: a\nb".to_owned());
        let text = text(&reports);
        assert!(text.contains("Migration: waits for n1, n3\nMigration: no such table: a\\nb\n"));
        assert!(text.contains("\\x1b[2J") && !text.contains('\u{1b}'), "{text}");
    }
}
