//! Newtypes for indexes, terms, IDs and timestamps.
//!
//! Each wraps a `u64`. An [`EntryId`] combines an index and a term, which together identify an
//! entry (§5.3). An index alone is ambiguous until it is committed.

use std::{
    fmt,
    ops::{Add, Sub},
    time::Duration,
};

macro_rules! id {
    ($(#[$meta:meta])* $name:ident, $prefix:literal) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns the underlying integer.
            #[must_use]
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// The permanent ID of a cluster member. IDs start at 1 and are never reused.
    ///
    /// ```
    /// use kontiki_raft::NodeId;
    ///
    /// let id = NodeId(2);
    /// assert_eq!(id.get(), 2);
    /// assert_eq!(id.to_string(), "n2");
    /// ```
    NodeId,
    "n"
);
id!(
    /// A Raft term, which has at most one leader (§5.1). Term 0 precedes the first election.
    Term,
    ""
);
id!(
    /// A log index. The first entry has index 1.
    Index,
    ""
);
id!(
    /// The leader's send time for a request, in nanoseconds. Rounds are strictly increasing. Every
    /// reply echoes one, which supports check-quorum, ReadIndex and leases (thesis §6.2, §6.4).
    Round,
    "r"
);
id!(
    /// The ID of a replication session between a leader and one follower. Replies from earlier
    /// sessions are ignored. Unrelated to client sessions. A codec must preserve all 64 bits.
    Session,
    "s"
);
id!(
    /// A random ID generated when a data directory is created. It distinguishes a wiped disk from a
    /// restart.
    StoreId,
    ""
);
id!(
    /// A driver-assigned proposal ID. Must be unique for the lifetime of the process.
    ProposalId,
    "p"
);
id!(
    /// A driver-assigned ID for a linearizable read. Must be unique for the lifetime of the
    /// process.
    ReadId,
    "q"
);
id!(
    /// Nanoseconds on a monotonic clock chosen by the driver. Do not use wall-clock time.
    Timestamp,
    ""
);

/// An upper bound on terms and indexes that no real cluster reaches. External values at or above it
/// are rejected, so that incrementing a term or index never overflows.
pub(crate) const NUMBER_MAX: u64 = u64::MAX / 2;

impl Index {
    /// The index before the first entry.
    pub const ZERO: Self = Self(0);

    /// Returns the next index.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the previous index, saturating at zero.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Session {
    /// Set in the sessions of a leader that never holds a lease. Earlier versions count from 1, never
    /// reach this bit, and echo it unchanged.
    const LEASE_FREE: u64 = 1 << 33;

    /// Set in the replies of a witness. An earlier version ignores such a reply.
    const FROM_WITNESS: u64 = 1 << 34;

    /// Returns the first session of a leader's term.
    pub(crate) const fn first(is_lease_free: bool) -> Self {
        Self(if is_lease_free { Self::LEASE_FREE + 1 } else { 1 })
    }

    pub(crate) const fn is_lease_free(self) -> bool {
        self.0 & Self::LEASE_FREE != 0
    }

    /// Returns the value with which a follower of the given kind echoes this session.
    pub(crate) const fn echoed_by(self, is_witness: bool) -> Self {
        if is_witness { Self(self.0 | Self::FROM_WITNESS) } else { self }
    }

    pub(crate) const fn is_from_witness(self) -> bool {
        self.0 & Self::FROM_WITNESS != 0
    }

    /// Returns this session ID and advances to the next unused one.
    pub(crate) const fn take_next(&mut self) -> Self {
        let session = *self;
        self.0 += 1;
        session
    }
}

impl Round {
    /// Marks an append that needs no reply. An older version replies anyway, which is harmless
    /// because its reply echoes the latest round that it has seen.
    pub(crate) const UNANSWERED: Self = Self(0);

    /// Returns the smallest possible later round.
    pub(crate) const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Advances to a new round that is later than all previous rounds and no earlier than `now`.
    pub(crate) fn advance(&mut self, now: Timestamp) -> Self {
        self.0 = now.0.max(self.0 + 1);
        *self
    }
}

impl Term {
    /// The term before the first election.
    pub const ZERO: Self = Self(0);

    /// Returns the next term.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Add<Duration> for Timestamp {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Self> for Timestamp {
    type Output = Duration;
    /// Returns the time elapsed since `earlier`, saturating at zero.
    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The index and term of a log entry. Displayed as `5@2` for index 5 in term 2.
#[doc(alias = "LogId")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EntryId {
    /// The entry's position in the log.
    pub index: Index,
    /// The term in which the entry was created.
    pub term: Term,
}

impl EntryId {
    /// The position before the first entry.
    pub const ZERO: Self = Self { index: Index(0), term: Term(0) };

    /// Creates an entry ID from an index and a term.
    #[must_use]
    pub const fn new(index: u64, term: u64) -> Self {
        Self { index: Index(index), term: Term(term) }
    }

    /// Returns whether a log ending at `self` is at least as up-to-date as one ending at `other`.
    /// Terms are compared first, then indexes (§5.4.1).
    #[must_use]
    pub(crate) fn is_up_to_date_with(self, other: Self) -> bool {
        (other.term, other.index) <= (self.term, self.index)
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}
