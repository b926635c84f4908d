//! Drives the upgrade of one member through its notes.

use super::*;
use crate::db::control::record::Control;

/// Member 1 of two, in a cluster at version 1.
struct Node {
    upgrade: Upgrade,
    applied: Index,
    now: Timestamp,
}

impl Node {
    fn new(release: u32) -> Self {
        let applied = Index(1);
        let state = State { applied, version: 1, is_decided: true, rules: Rules::LATEST };
        let mut upgrade = Upgrade::new(release, state);
        upgrade.on_members(applied, [1, 2].into());
        Self { upgrade, applied, now: Timestamp(0) }
    }

    fn poll_after(&mut self, seconds: u64) -> Option<Note> {
        self.now = self.now + Duration::from_secs(seconds);
        let entry = self.upgrade.poll(NodeId(1), self.now, Some(0), &|| None)?;
        let Some(Control::Note(note)) = Control::parse(&entry) else { panic!("it is no note") };
        Some(note)
    }

    fn apply(&mut self, note: Note) -> Option<Switch> {
        self.applied = self.applied.next();
        self.upgrade.on_note(self.applied, note)
    }

    /// Applies the other member's offer of version 2.
    fn hear_offer(&mut self) {
        let offer = Offer { version: 2, release: 2, ..self.upgrade.offer };
        self.apply(Note::Offer { round: self.upgrade.round.id, from: 2, offer });
    }
}

#[test]
fn the_verdict_of_an_early_trial_does_not_count_for_the_round() {
    let mut node = Node::new(2);
    let offer = node.poll_after(0).unwrap();
    node.apply(offer);
    assert_eq!([node.poll_after(0), node.poll_after(1)], [None, Some(Note::Padding)]);
    // That proposal fails. Another member's padding follows this node's offer in a new round.
    node.apply(Note::Start { from: 2, version: 1, is_decided: true });
    let offer = node.poll_after(0).unwrap();
    node.apply(offer);
    assert!(node.apply(Note::Padding).is_some());
    assert_eq!(node.poll_after(0), None);
    node.upgrade.on_tried(Verdict { at: node.applied.get(), failure: None });
    node.hear_offer();
    let ready = node.poll_after(0).unwrap();
    node.apply(ready);
    assert_eq!(node.poll_after(0), None);
}

#[test]
fn a_later_offer_outlasts_a_new_round() {
    let mut node = Node::new(1);
    node.hear_offer();
    for version in [2, 1] {
        node.apply(Note::Start { from: 2, version, is_decided: true });
        assert!(node.upgrade.has_later_offer());
    }
}

#[test]
fn the_offer_of_a_member_that_was_rolled_back_expires() {
    let mut node = Node::new(1);
    for _ in 0..3 {
        node.hear_offer();
        assert_eq!([node.poll_after(0), node.poll_after(29)], [None, None]);
        let question = node.poll_after(1).unwrap();
        node.apply(question);
        assert_eq!([node.poll_after(0), node.poll_after(29)], [None, None]);
        assert!(node.upgrade.has_later_offer());
    }
    assert_eq!(node.poll_after(1), None);
    assert!(!node.upgrade.has_later_offer());
    assert_eq!(node.poll_after(60), None);
}

/// Returns member 1 after its offer, while member 2 is a silent learner.
fn beside_silent_learner(members: &[u64]) -> Node {
    let mut node = Node::new(2);
    node.upgrade.on_members(node.applied, members.iter().copied().collect());
    let offer = node.poll_after(0).unwrap();
    node.apply(offer);
    assert_eq!(node.poll_after(0), None);
    node.upgrade.silent_learners = vec![NodeId(2)];
    node
}

#[test]
fn a_round_proceeds_without_a_silent_learner_and_ignores_its_late_notes() {
    let mut node = beside_silent_learner(&[1, 2]);
    let round = node.upgrade.round.id;
    assert_eq!(node.poll_after(0), Some(Note::Proceed { round }));
    node.apply(Note::Proceed { round });
    let ready = node.poll_after(0).unwrap();
    node.hear_offer();
    assert_eq!(node.apply(Note::Ready { round, from: 2, basis: Basis::default() }), None);
    assert_eq!(node.apply(ready).map(|target| target.version), Some(2));
}

#[test]
fn a_round_waits_for_a_silent_learner_until_all_others_can_proceed() {
    let mut node = beside_silent_learner(&[1, 2, 3]);
    let round = node.upgrade.round.id;
    assert_eq!(node.poll_after(0), None);
    for (can_proceed, expected) in [(false, None), (true, Some(Note::Proceed { round }))] {
        node.apply(Note::Offer {
            round,
            from: 3,
            offer: Offer { can_proceed, ..node.upgrade.offer },
        });
        assert_eq!(node.poll_after(0), expected);
    }
}

#[test]
fn a_new_round_drops_the_offer_of_a_silent_learner() {
    let mut node = beside_silent_learner(&[1, 2]);
    let offer = Offer { version: 1, ..node.upgrade.offer };
    node.apply(Note::Offer { round: node.upgrade.round.id, from: 2, offer });
    assert!(matches!(node.poll_after(0), Some(Note::Start { .. })));
}
