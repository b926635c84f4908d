//! Mutants of continuous backup, which the server simulation must detect.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "archive: treat another uploader's segment as its own",
        krate: "server",
        patches: &[(
            "Session::commit",
            "uploader.get(&name).await != Some(object)",
            "uploader.get(&name).await.is_none()",
        )],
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
        patches: &[("find_base", "self.cutoff < snapshot.time", "false")],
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
            "Changes::read",
            "samples.partition_point(|it| it.0 < index)",
            "samples.partition_point(|it| it.0 < index).saturating_sub(1)",
        )],
    },
    Mutant {
        name: "archive: upload the signing key",
        krate: "server",
        patches: &[(
            "without_secret",
            "let secret = Bytes::new();",
            "let secret = Bytes::from(\"key\");",
        )],
    },
];
