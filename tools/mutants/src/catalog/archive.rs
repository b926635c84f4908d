//! Mutants of continuous backup, which the server simulation must detect.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "archive: treat another uploader's segment as its own",
        krate: "server",
        patches: &[("Session::commit", "existing != object", "existing.is_empty()")],
    },
    Mutant {
        name: "archive: continue a range across a gap",
        krate: "server",
        patches: &[("next_segment", "if changes.is_gap { sequence } else { head.start }", "1")],
    },
    Mutant {
        name: "archive: discard the intent of the last segment",
        krate: "server",
        patches: &[("Intents::add", "it.sequence + 1", "it.sequence")],
    },
    Mutant {
        name: "archive: delete the snapshot that the oldest retained point needs",
        krate: "server",
        patches: &[
            ("find_base", "age < self.retention", "false"),
            ("find_base", "self.retention <= self.time.saturating_sub(snapshot.time)", "true"),
        ],
    },
    Mutant {
        name: "archive: delete the parts of a snapshot in progress",
        krate: "server",
        patches: &[("clean_up_once", "pending.unwrap_or(head.sequence)", "u64::MAX")],
    },
    Mutant {
        name: "archive: date a change by the previous sample",
        krate: "server",
        patches: &[(
            "Source::upper",
            "at.is_after(it.upto))",
            "at.is_after(it.upto)).saturating_sub(1)",
        )],
    },
    Mutant {
        name: "archive: apply the retention by the leader's wall clock (regression)",
        krate: "server",
        patches: &[
            ("find_base", "age < self.retention", "false"),
            (
                "clean_up_once",
                "self.uploader.now()",
                "millis(self.uploader.service.env.unix_time())",
            ),
        ],
    },
    Mutant {
        name: "archive: date changes by the leader's wall clock (regression)",
        krate: "server",
        patches: &[
            (
                "ClusterClock::winner",
                "majority.or(is_backed.then_some(self.offset))",
                "Some(self.own)",
            ),
            ("ClusterClock::decide", "random.max(1)", "0"),
        ],
    },
    Mutant {
        name: "archive: trust the time of changes that were dated late (regression)",
        krate: "server",
        patches: &[(
            "is_proven",
            "self.time <= self.floor.saturating_add(TOLERANCE_MILLIS)",
            "true",
        )],
    },
    Mutant {
        name: "archive: count a conflict as a stored object (regression)",
        krate: "server",
        patches: &[("Archive::create", "existing.map(Some)", "Some(existing)")],
    },
    Mutant {
        name: "archive: restore below the revisions of another timeline (regression)",
        krate: "server",
        patches: &[("bump_above", "highest.saturating_sub(revision).max(0)", "0")],
    },
    Mutant {
        name: "archive: report a snapshot as verified without reading it",
        krate: "server",
        patches: &[("verify_snapshot", "self.read_back(object, chain).await?.chain", "chain")],
    },
    Mutant {
        name: "archive: upload the signing key",
        krate: "server",
        patches: &[(
            "without_secret",
            "HeaderRecord { secret: Bytes::new(),",
            "HeaderRecord { secret: Bytes::from(\"key\"),",
        )],
    },
];
