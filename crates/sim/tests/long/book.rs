//! Checks that the runs in the Learning Raft chapters match the text.

use std::{fs, path::Path, sync::OnceLock};

use kontiki_sim::book::{CHAPTERS, FIGURES, Moment, moments};

/// Returns the traces of a chapter. Its runs are simulated once for all tests.
fn traces_of(name: &str) -> &'static [String] {
    static TRACES: [OnceLock<Vec<String>>; CHAPTERS.len()] = [const { OnceLock::new() }; _];
    let index = CHAPTERS.iter().position(|chapter| chapter.name == name).expect("a chapter");
    TRACES[index].get_or_init(|| CHAPTERS[index].traces().expect("the runs pass"))
}

/// Returns the cluster's state at each annotation and at the end, for each run of a chapter.
fn moments_of(chapter: &str) -> Vec<Vec<Moment>> {
    traces_of(chapter).iter().map(|trace| moments(trace)).collect()
}

/// Returns the state at the annotation that contains `words`.
fn at<'a>(moments: &'a [Moment], words: &str) -> &'a Moment {
    moments.iter().find(|moment| moment.remark.contains(words)).expect(words)
}

fn last(moments: &[Moment]) -> &Moment {
    moments.last().expect("an end")
}

fn role(moment: &Moment, id: u64) -> (&str, u64) {
    let server = &moment.servers[&id];
    (if server.is_up { &server.role } else { "down" }, server.term)
}

#[test]
fn each_term_elects_one_leader() {
    let moments = &moments_of("election")[0];
    let first = at(moments, "n1 wins term 1");
    assert_eq!((first.leader(), role(first, 1)), (Some(1), ("leader", 1)));
    let second = at(moments, "wins term 2");
    assert_eq!((role(second, 1), role(second, 2)), (("down", 1), ("leader", 2)));
    assert_eq!(role(last(moments), 1), ("follower", 2));
}

#[test]
fn a_split_vote_is_resolved_in_the_next_term() {
    let moments = &moments_of("split-vote")[0];
    let split = at(moments, "term 2 has no leader");
    let candidates = split.servers.keys().filter(|&&id| role(split, id) == ("candidate", 2));
    assert_eq!((candidates.count(), split.leader()), (2, None));
    let end = last(moments);
    let leader = end.leader().expect("a leader");
    assert_eq!(role(end, leader), ("leader", 3));
}

#[test]
fn a_write_is_committed_when_a_majority_has_it() {
    let moments = &moments_of("replication")[0];
    assert_eq!(at(moments, "durable only on n1").commit(1), 1);
    let committed = at(moments, "the entry is committed");
    assert_eq!((committed.commit(1), committed.commit(2), committed.commit(3)), (2, 1, 1));
    assert!(2 <= committed.holders(2, 1));
    assert_eq!(at(moments, "n3 is partitioned").log(3).len(), 2);
    assert_eq!(last(moments).log(3), last(moments).log(1));
    assert_eq!(last(moments).log(3).len(), 4);
}

/// The logs of Figure 7: the leader of term 8, and the followers (a) to (f).
const FIGURE_7: [&[u64]; 7] = [
    &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6],
    &[1, 1, 1, 4, 4, 5, 5, 6, 6],
    &[1, 1, 1, 4],
    &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    &[1, 1, 1, 4, 4, 4, 4],
    &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
];

#[test]
fn the_logs_of_figure_7_are_repaired() {
    let moments = &moments_of("repair")[0];
    let before = at(moments, "Figure 7");
    for (id, log) in (1..).zip(FIGURE_7) {
        assert_eq!(before.log(id), log, "n{id}");
    }
    assert_eq!(role(at(moments, "n1 wins term 8"), 1), ("leader", 8));
    let end = last(moments);
    for id in 1..=7 {
        assert_eq!(end.log(id), [FIGURE_7[0], &[8]].concat(), "n{id}");
        let committed = usize::try_from(before.commit(id)).unwrap();
        assert_eq!(before.log(id)[..committed], end.log(id)[..committed], "n{id}");
    }
}

/// Figure 8. Committing entries of earlier terms by counting replicas violates an invariant in
/// these runs.
#[test]
fn an_old_entry_on_a_majority_is_not_committed_by_counting() {
    let runs = moments_of("counting");
    let [replaced, committed] = runs.as_slice() else { panic!("two runs") };
    let counted = at(replaced, "three of five");
    assert_eq!((counted.holders(3, 2), counted.commit(1)), (3, 1));
    assert_eq!(role(counted, 1), ("leader", 4));
    let end = last(replaced);
    assert!((1..=5).all(|id| end.log(id) == [1, 3, 5] && end.commit(id) == 3), "{end:?}");

    let counted = at(committed, "stays up long enough");
    assert_eq!((counted.holders(4, 4), counted.commit(1)), (3, 4));
    assert_eq!(at(committed, "cannot win an election").leader(), None);
    let end = last(committed);
    assert!((1..=5).all(|id| end.log(id).starts_with(&[1, 2, 2, 4])), "{end:?}");
}

#[test]
fn only_the_majority_side_of_a_partition_commits() {
    let moments = &moments_of("partition")[0];
    let apart = at(moments, "c is committed");
    assert_eq!([1, 2, 3, 4, 5].map(|id| apart.commit(id)), [2, 2, 4, 4, 4]);
    assert_eq!((apart.log(1), apart.log(3)), (&[1, 1, 1][..], &[1, 1, 2, 2][..]));
    let end = last(moments);
    assert!((1..=5).all(|id| end.log(id) == [1, 1, 2, 2]), "{end:?}");
}

#[test]
fn a_membership_change_requires_both_majorities() {
    let trace = &traces_of("members")[0];
    for membership in [
        r#""voters":[1,2,3,4],"outgoing":[1,2,3]"#,
        r#""voters":[2,3,4],"outgoing":[1,2,3,4]"#,
        r#""voters":[2,3,4],"outgoing":[]"#,
    ] {
        assert!(trace.contains(membership), "{membership}");
    }
    assert!(last(&moments(trace)).leader().is_some_and(|leader| leader != 1));
}

#[test]
fn a_corrupt_log_is_repaired_before_its_server_votes() {
    let moments = &moments_of("damage")[0];
    let alone = at(moments, "does not campaign");
    assert!(alone.log(3).len() < 5, "{alone:?}");
    assert_eq!(role(alone, 3), ("follower", 1));
    assert_eq!(last(moments).log(3), last(moments).log(1));
}

fn book() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/book")
}

/// Each chapter's page embeds its runs and refers only to annotations that exist.
#[test]
fn every_run_has_its_page() {
    for chapter in CHAPTERS {
        let page = fs::read_to_string(book().join(chapter.name).with_extension("md")).unwrap();
        let runs = moments_of(chapter.name);
        let frame = format!("src=\"runs/{}.html", chapter.name);
        let places: Vec<&str> =
            page.split(&frame).skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert_eq!(places.len(), runs.len(), "{}: {places:?}", chapter.name);
        for place in places {
            let number = |key: &str| {
                let (_, rest) = place.split_once(&format!("{key}="))?;
                rest.split('&').next()?.parse::<usize>().ok()
            };
            let remarks = runs[number("run").unwrap_or(0)].len() - 1; // the last moment is the end
            assert!((1..=remarks).contains(&number("remark").unwrap_or(1)), "{place}");
        }
    }
}

/// Regenerate the figures with `cargo run -p kontiki-sim --example book`.
#[test]
fn the_checked_in_figures_are_up_to_date() {
    for figure in FIGURES {
        let path = book().join("pictures").join(figure.name).with_extension("svg");
        let committed = fs::read_to_string(&path).unwrap_or_default();
        assert!(figure.draw().expect("the runs pass") == committed, "{} is stale", path.display());
    }
}
