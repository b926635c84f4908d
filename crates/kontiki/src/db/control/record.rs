//! The log entries through which the members of a replicated database coordinate.
//!
//! ```text
//!   note     C1 │ 1 │ FFFFFFFF │ value
//!   switch   C1 │ 1 │ 00000000 │ DB FFFFFFFF │ version (4) │ rules (4) │ required index, or 0 (8)
//!            Unless both are absent, it continues with: fingerprint, or 0 (8) │ stamp (40, or 0)
//! ```
//!
//! A note never changes the data. Kontiki 0.1.3 skips it as a command of an unreachable version, and
//! later releases skip the notes that they do not know. Kontiki 0.1.3 must stop at a switch, which is
//! therefore a command that nothing can decode: it starts a string that is longer than the entry.

use kontiki_disk::ByteReader;
use kontiki_raft::{Bytes, Index};
use serde::{Deserialize, Serialize};

use crate::{
    db::{
        Rules,
        digest::{Scope, Tables},
    },
    typed::{
        encoding::{self, COMMAND, Record},
        stamp::Stamp,
    },
};

const NOTE_VERSION: u32 = u32::MAX;
const SWITCH_PREFIX: [u8; 5] = [0xdb, 0xff, 0xff, 0xff, 0xff];

/// Keeps a note within the size limit of an entry.
const REASON_BYTES_MAX: usize = 1_000;

/// `from` is a node ID. A `round` is the index of the entry that has started it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Note {
    /// Starts a round of the upgrade. `is_decided` describes the sender's database.
    Start {
        from: u64,
        version: u32,
        is_decided: bool,
    },
    Offer {
        round: u64,
        from: u64,
        offer: Offer,
    },
    /// A new cluster no longer waits for the offers of its remaining founders.
    Close {
        round: u64,
    },
    /// The round continues without the offers of silent learners.
    Proceed {
        round: u64,
    },
    /// The sender holds its commands. The last member's `basis` is that of the trial and the switch.
    Ready {
        round: u64,
        from: u64,
        #[serde(default, skip_serializing_if = "Basis::is_empty")]
        basis: Basis,
    },
    Tried {
        round: u64,
        from: u64,
        verdict: Verdict,
    },
    /// Starts a comparison of the databases as of this entry.
    Compare {
        scope: Scope,
        verifies: bool,
    },
    Digest {
        round: u64,
        from: u64,
        tables: Result<Tables, String>,
        #[serde(default)]
        engine: Option<String>,
    },
    /// Only extends the log. A snapshot must end after the entries that its receiver has applied, and a
    /// node tries a migration early while it applies an entry.
    Padding,
}

/// What a member can upgrade to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(in crate::db) version: u32,
    pub(in crate::db) rules: Rules,
    /// The application's `VERSION`, which exceeds `version` while that is held.
    pub(in crate::db) release: u32,
    /// Whether the member has applied the log from its start, and found no entry of Kontiki 0.1.3.
    pub(in crate::db) is_new: bool,
    /// Identifies the member's first migration, if the application has given a definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::db) first_migration: Option<u64>,
    /// Identifies the pending migrations, once they have passed an early trial.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::db) passed_migrations: Option<u64>,
    /// Whether the member knows [`Note::Proceed`].
    #[serde(default)]
    pub(in crate::db) can_proceed: bool,
}

/// The result of trying a migration on the data as of the index `at`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(in crate::db) at: u64,
    pub(in crate::db) failure: Option<String>,
}

/// Moves the cluster to new rules, and then migrates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Switch {
    pub(crate) version: u32,
    pub(crate) rules: Rules,
    /// At any other index, the entry has no effect, because its proposer has not seen all earlier
    /// commands. Every release decides that alike, and without running the migration.
    pub(crate) only_at: Option<Index>,
    pub(crate) basis: Basis,
}

/// What the result of migrations depends on, besides the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Basis {
    /// Identifies their definitions, if the application has given any.
    pub(in crate::db) fingerprint: Option<u64>,
    pub(in crate::db) stamp: Option<Stamp>,
}

impl Basis {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An entry that is not for the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    Note(Note),
    Switch(Switch),
    /// A migration that Kontiki 0.1.3 has logged without trying it.
    Raise(u32),
    /// A founder's entry of that release.
    Founding,
    /// A version report of that release.
    Statement,
}

impl Control {
    pub(in crate::db) fn parse(entry: &[u8]) -> Option<Self> {
        match Record::parse(entry)? {
            Record::Command(NOTE_VERSION, value) => {
                encoding::decode_response(value).ok().map(Self::Note)
            }
            Record::Command(0, value) => {
                let mut reader = ByteReader::new(value.strip_prefix(&SWITCH_PREFIX)?);
                Some(Self::Switch(Switch {
                    version: reader.u32()?,
                    rules: Rules(reader.u32()?),
                    only_at: Some(Index(reader.u64()?)).filter(|index| *index != Index::ZERO),
                    basis: Basis {
                        fingerprint: reader.u64().filter(|hash| *hash != 0),
                        stamp: Stamp::decode(reader.rest()),
                    },
                }))
            }
            Record::Raise(version) => Some(Self::Raise(version)),
            Record::Founding(..) => Some(Self::Founding),
            Record::Statement(..) => Some(Self::Statement),
            Record::Command(..) | Record::Refusal(_) | Record::Snapshot(..) => None,
        }
    }
}

impl Note {
    pub(in crate::db) fn encode(&self) -> Bytes {
        [&encoding::header(COMMAND, NOTE_VERSION)[..], &encoding::response(self)].concat().into()
    }
}

impl Switch {
    pub(crate) fn new(version: u32, rules: Rules) -> Self {
        Self { version, rules, only_at: None, basis: Basis::default() }
    }

    pub(crate) fn encode(self) -> Bytes {
        let mut bytes = encoding::header(COMMAND, 0);
        bytes.extend(SWITCH_PREFIX);
        bytes.extend(self.version.to_le_bytes());
        bytes.extend(self.rules.0.to_le_bytes());
        bytes.extend(self.only_at.unwrap_or_default().get().to_le_bytes());
        if !self.basis.is_empty() {
            bytes.extend(self.basis.fingerprint.unwrap_or(0).to_le_bytes());
            self.basis.stamp.iter().for_each(|stamp| stamp.encode_to(&mut bytes));
        }
        bytes.into()
    }
}

/// Shortens the text of an error for a note.
pub(in crate::db) fn reason(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encodings_are_stable() {
        let note = Note::Ready { round: 7, from: 2, basis: Basis::default() };
        assert_eq!(
            note.encode(),
            &b"\xc1\x01\xff\xff\xff\xff\x81\xa5Ready\x82\xa5round\x07\xa4from\x02"[..]
        );
        assert_eq!(Control::parse(&note.encode()), Some(Control::Note(note)));
        let switch = Switch { only_at: Some(Index(9)), ..Switch::new(3, Rules::SECOND) };
        assert_eq!(
            switch.encode()[6..],
            *b"\xdb\xff\xff\xff\xff\x03\0\0\0\x02\0\0\0\x09\0\0\0\0\0\0\0"
        );
        assert_eq!(Control::parse(&switch.encode()), Some(Control::Switch(switch)));
        encoding::decode_response::<serde_json::Value>(&switch.encode()[6..]).unwrap_err();
    }
}
