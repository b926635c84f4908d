//! The errors of reading an archive.

use std::{io, path::PathBuf, time::SystemTime};

use super::{Point, Target, catalog::rfc_3339, format::Object};

/// An error from opening or reading an archive.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The URL or the bucket's settings are invalid.
    #[error("invalid archive location")]
    Url(#[source] io::Error),
    /// The key file is unreadable or invalid.
    #[error("cannot use the archive key file {}", path.display())]
    Key {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A request to the directory or bucket has failed.
    #[error("cannot access the archive")]
    Destination(#[source] io::Error),
    /// The temporary file cannot be written or read.
    #[error("cannot use a temporary file in {}", dir.display())]
    Spool {
        /// The directory of the file.
        dir: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Nothing has been uploaded to this location.
    #[error(
        "the archive is empty or does not exist; check its location, and the log of the leader"
    )]
    Empty,
    /// The requested timeline does not exist, or several match. Holds the candidates.
    #[error("choose one of these timelines with --timeline: {}; `kontiki archive list` shows their ranges", .0.join(", "))]
    Timeline(Vec<String>),
    /// An object is unusable.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The archive is reachable, but the request for one object has failed. A retry may succeed.
    #[error(transparent)]
    Unreadable(Damage),
    /// The requested point cannot be restored.
    #[error("cannot restore {target}: {}; {}", describe_cause(cause.as_ref()), describe_nearest(nearest))]
    Unavailable {
        /// The requested point.
        target: Target,
        /// The unusable object that the point may depend on.
        cause: Option<Damage>,
        /// The closest restorable points before and after the target, if there are any.
        nearest: Vec<Point>,
    },
    /// A time does not determine one revision.
    #[error(
        "cannot tell which revision was current at {}, because a clock was wrong or the writes were dated late; pass --revision with one of these candidates, or one between them: {}",
        rfc_3339(*time),
        candidates.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    #[non_exhaustive]
    Uncertain {
        /// The requested time.
        time: SystemTime,
        /// The first and the last revision of each period in which that time may lie.
        candidates: Vec<Point>,
    },
}

fn describe_cause(cause: Option<&Damage>) -> String {
    cause.map_or_else(
        || {
            "it is before the start of the archive, has expired, lies in a gap, or is after the end \
             of the archive"
                .to_owned()
        },
        Damage::to_string,
    )
}

fn describe_nearest(nearest: &[Point]) -> String {
    match nearest {
        [] => "no restorable point was found".to_owned(),
        [point] => format!("the nearest restorable point is {point}"),
        [before, .., after] => format!("the nearest restorable points are {before} and {after}"),
    }
}

/// An object that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} {kind}{}", cause.as_ref().map(|it| format!(": {it}")).unwrap_or_default())]
pub struct Damage {
    /// The path of the object within the archive.
    pub name: String,
    /// The reason.
    pub kind: DamageKind,
    pub(crate) object: Object,
    /// The error of the request, if the object is unreadable.
    cause: Option<Box<str>>,
}

impl Damage {
    pub(crate) fn new(timeline: &str, object: Object, kind: DamageKind) -> Self {
        Self { name: object.name(timeline), kind, object, cause: None }
    }

    pub(crate) fn unreadable(timeline: &str, object: Object, cause: &io::Error) -> Self {
        let cause = Some(cause.to_string().into());
        Self { cause, ..Self::new(timeline, object, DamageKind::Unreadable) }
    }
}

/// The reason why an object cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant is documented by its message")]
pub enum DamageKind {
    #[error("is missing")]
    Missing,
    #[error("cannot be read")]
    Unreadable,
    #[error("is truncated or altered (checksum mismatch)")]
    Checksum,
    #[error("is encrypted, and needs --archive-key-file")]
    NeedsKey,
    #[error("was encrypted with another key, or has been altered")]
    WrongKey,
    #[error("is not encrypted, so --archive-key-file cannot authenticate it")]
    NotEncrypted,
    #[error("needs a newer version of Kontiki")]
    Version,
    #[error("is invalid, or does not continue the previous object")]
    Invalid,
}
