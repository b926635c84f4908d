//! What earlier [`Rules`] do differently. A node that joins replays old entries, so none of this can be
//! removed or changed. To read the current path, take every quirk as absent.

use kontiki::db::Rules;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Quirk {
    /// A command sees what earlier ones have left in the connection, such as the last rowid.
    SharedConnectionState,
    /// `CREATE TRIGGER temp.name` is allowed.
    TemporaryTriggers,
    /// The denial of a foreign key pragma has the remedy of any other pragma.
    GenericPragmaRemedy,
    /// A table can hide one that the library reads.
    UncheckedNames,
    /// The misuse of a statement is not the command's fault.
    UnclassifiedMisuse,
    /// A command's change of the schema has only a rough check of foreign keys.
    RoughForeignKeys,

    /// The schema in memory is not read again after a change, except for its statistics.
    UnsettledSchema,
    /// Full-text indexes write their terms before the next command, and not at the end of their own.
    LateFlush,
    /// Only AUTOINCREMENT is suspected when SQLite reports a full disk.
    UnsuspectedFullText,
    /// The replaced functions take any number of arguments, `last_insert_rowid` fails, and there are no
    /// math functions. SQLite cannot restore a function, so this needs a connection of its own.
    FewerFunctions,
    /// `sqlite_sequence` cannot be set.
    ReadOnlySequences,
    /// `dbstat` is denied only in lowercase.
    CaseSensitiveDbstat,
    /// A batch is checked by its words before it runs, which also rejects strings.
    WordCheck,
    /// A script can control its transaction and foreign keys only at its start and its end.
    EnclosedScripts,

    /// An unknown name in double quotes is a string.
    QuotedStrings,
}

impl Quirk {
    pub(crate) fn is_in(self, rules: Rules) -> bool {
        let removed_by = match self {
            Self::SharedConnectionState
            | Self::TemporaryTriggers
            | Self::GenericPragmaRemedy
            | Self::UncheckedNames
            | Self::UnclassifiedMisuse
            | Self::RoughForeignKeys => Rules::SECOND,
            Self::UnsettledSchema
            | Self::LateFlush
            | Self::UnsuspectedFullText
            | Self::FewerFunctions
            | Self::ReadOnlySequences
            | Self::CaseSensitiveDbstat
            | Self::WordCheck
            | Self::EnclosedScripts => Rules::THIRD,
            Self::QuotedStrings => Rules::FOURTH,
        };
        rules < removed_by
    }
}
