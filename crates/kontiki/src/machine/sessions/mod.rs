//! Client sessions: a command that is proposed twice is applied once (§8, thesis §6.3).
//!
//! A client opens a session and numbers its commands. The replicated session table records which
//! commands were applied and caches unacknowledged responses. A duplicate command returns the
//! cached response and has no effect.
//!
//! ```text
//!   sequence    1 2 3 │ 4 5 6 7 8
//!               ──────┼──────────
//!                     │ responses to applied commands are cached
//!                     lowest_unanswered: the client has received all earlier responses
//! ```
//!
//! The table is bounded. When the session count or the cache size exceeds its limit, the least
//! recently used session is evicted. Commands of an evicted session are rejected, because they may
//! have been applied. All nodes must use the same [`SessionPolicy`], so the entry that opens a
//! session includes it unless it is the default.
//!
//! I/O-free and deterministic: the apply thread and the simulator run the same table.

mod cached;
mod eviction;
mod responses;
mod rows;

use std::{collections::BTreeMap, fmt};

use kontiki_raft::{Bytes, Index};

pub(crate) use cached::Cached;
pub use eviction::SessionPolicy;
use responses::Responses;
use rows::ChangedRows;
pub use rows::{SessionChanges, SessionRows};

/// A unique session ID: the index of the entry that opened the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}", self.0)
    }
}

/// A session operation, as stored in [`Payload::Session`](crate::protocol::Payload::Session).
///
/// ```text
///   0        1          9           17                    25
///   │ kind 1 │                                             open
///   │ kind 2 │ session │                                   close
///   │ kind 3 │ session │ sequence │ lowest_unanswered │ command …     integers are little-endian
///   │ kind 4 │ session_count_max  │ answer_bytes_max               open and set the limits
/// ```
///
/// Only [`SessionTable`] decodes kind 4. A top byte of 0x81 in its `answer_bytes_max` selects
/// evictions through the log, and the other bytes hold the limit.
///
/// A client in another process can number its own commands, so that any node deduplicates its
/// retries:
///
/// ```rust
/// use kontiki::{Applied, Bytes, NumberedCommand, Raft, SessionError, StateMachine, session::{SessionCommand, SessionId}};
///
/// /// Server: opens a session for a new client. Dropping the `ClientSession` does not close it.
/// async fn open<S: StateMachine>(raft: &Raft<S>) -> Result<SessionId, SessionError> {
///     Ok(raft.session().await?.id())
/// }
///
/// /// Client: `sequence` starts at 1. All responses below `lowest_unanswered` have been received.
/// fn request(session: SessionId, sequence: u64, lowest_unanswered: u64, command: Bytes) -> Bytes {
///     SessionCommand::Command { session, sequence, lowest_unanswered, command }.encode()
/// }
///
/// /// Server: handles a request or its retry, on any node.
/// async fn serve<S: StateMachine>(raft: &Raft<S>, request: Bytes) -> Result<Option<Applied<S::Response>>, SessionError> {
///     let Some(command) = NumberedCommand::from_bytes(request) else { return Ok(None) }; // malformed
///     raft.propose_numbered(&command).await.map(Some)
/// }
/// ```
///
/// The client must never reuse a sequence number for a different command, and must keep it below
/// 2^63. It must open a new session if [`Raft::identity`](crate::Raft::identity) reports another
/// cluster or [`Raft::lineage`](crate::Raft::lineage) another lineage, because a new cluster can
/// assign a session ID again. Sessions are not authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a caller must handle every operation")]
pub enum SessionCommand {
    /// Opens a session.
    Open,
    /// Closes a session.
    Close {
        /// The session to close.
        session: SessionId,
    },
    /// A command for the state machine.
    Command {
        /// The command's session.
        session: SessionId,
        /// The sequence number, starting at 1.
        sequence: u64,
        /// The client has received the responses to all lower sequence numbers.
        lowest_unanswered: u64,
        /// The application's command.
        command: Bytes,
    },
}

const OPEN: u8 = 1;
const CLOSE: u8 = 2;
const COMMAND: u8 = 3;

impl SessionCommand {
    /// Encodes the operation as an entry payload.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::new();
        match self {
            Self::Open => bytes.push(OPEN),
            Self::Close { session } => {
                bytes.push(CLOSE);
                bytes.extend(session.0.to_le_bytes());
            }
            Self::Command { session, sequence, lowest_unanswered, command } => {
                bytes.reserve(COMMAND_HEAD + command.len());
                bytes.extend(command_head(*session, *sequence, *lowest_unanswered));
                bytes.extend_from_slice(command);
            }
        }
        bytes.into()
    }

    /// Decodes an entry payload. Returns `None` if it is malformed or of an unsupported kind.
    #[inline]
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let (kind, mut rest) = bytes.split_first()?;
        match *kind {
            OPEN => rest.is_empty().then_some(Self::Open),
            CLOSE => {
                let session = SessionId(take_u64(&mut rest)?);
                rest.is_empty().then_some(Self::Close { session })
            }
            COMMAND => Some(Self::Command {
                session: SessionId(take_u64(&mut rest)?),
                sequence: take_u64(&mut rest)?,
                lowest_unanswered: take_u64(&mut rest)?,
                command: bytes.slice(COMMAND_HEAD..),
            }),
            _ => None,
        }
    }
}

/// Size of the session header that precedes the application's command.
pub(crate) const COMMAND_HEAD: usize = 1 + 3 * 8;

/// Encodes the header of a [`SessionCommand::Command`].
#[inline]
pub(crate) fn command_head(
    session: SessionId,
    sequence: u64,
    lowest_unanswered: u64,
) -> [u8; COMMAND_HEAD] {
    let numbers = [session.0, sequence, lowest_unanswered].map(u64::to_le_bytes);
    let mut head = [COMMAND; COMMAND_HEAD];
    head[1..].copy_from_slice(numbers.as_flattened());
    head
}

/// The capacity of the session table. The limits are replicated state and must be identical on all
/// nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// The maximum number of open sessions.
    pub session_count_max: usize,
    /// The maximum total size of cached responses, including 32 bytes of overhead each.
    pub answer_bytes_max: usize,
}

impl Default for SessionLimits {
    /// 4,096 sessions and 64 MiB of responses, an estimate for one session per client.
    fn default() -> Self {
        Self { session_count_max: 4_096, answer_bytes_max: 64 << 20 }
    }
}

/// The result of applying a session entry to the table.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a fresh command must be applied"]
#[expect(clippy::exhaustive_enums, reason = "a caller must handle every variant")]
pub enum SessionStep {
    /// A session was opened.
    Opened(SessionId),
    /// The session was closed.
    Closed,
    /// A new command. Apply it to the state machine and [`record`](SessionTable::record) the
    /// response before the next step.
    Fresh {
        /// The session.
        session: SessionId,
        /// The sequence number.
        sequence: u64,
        /// The command.
        command: Bytes,
    },
    /// A duplicate command, with its cached response.
    Repeated(Bytes),
    /// The command was rejected. An earlier attempt may have been applied.
    Refused(SessionRefusal),
}

/// The reason a session command was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SessionRefusal {
    /// The session expired or was closed. Whether the command was applied is unknown.
    Expired,
    /// The client has already acknowledged the response.
    Answered,
    /// The entry cannot be decoded.
    Malformed,
    /// The command was applied earlier, but its cached response cannot be decoded.
    ResponseUnreadable,
}

impl fmt::Display for SessionRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "the session has expired",
            Self::Answered => "the command was already acknowledged",
            Self::Malformed => "malformed session command",
            Self::ResponseUnreadable => {
                "the command was applied, but its cached response cannot be decoded"
            }
        })
    }
}

impl std::error::Error for SessionRefusal {}

/// The replicated table of open sessions and their cached responses.
#[derive(Clone, Debug, Eq)]
pub struct SessionTable {
    policy: SessionPolicy,
    /// Whether an entry set the limits, which makes them part of the replicated state.
    has_named_limits: bool,
    sessions: BTreeMap<SessionId, Session>,
    /// Sessions in the order of their last use. Each entry uses at most one session.
    by_use: BTreeMap<Index, SessionId>,
    answer_bytes: usize,
    changed: ChangedRows,
}

/// Compares the replicated state, which excludes the keys of `by_use` and the changed rows.
impl PartialEq for SessionTable {
    fn eq(&self, other: &Self) -> bool {
        self.policy == other.policy
            && self.has_named_limits == other.has_named_limits
            && self.sessions == other.sessions
            && self.by_use.values().eq(other.by_use.values())
            && self.answer_bytes == other.answer_bytes
    }
}

#[derive(Clone, Debug, Eq)]
struct Session {
    last_used: Index,
    /// Its key in `by_use`. No other session was used between that index and `last_used`.
    listed_at: Index,
    lowest_unanswered: u64,
    /// Cached responses by sequence number, none below `lowest_unanswered`.
    answers: Responses,
}

impl Session {
    fn new(last_used: Index, lowest_unanswered: u64, answers: Responses) -> Self {
        Self { last_used, listed_at: last_used, lowest_unanswered, answers }
    }
}

impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        self.last_used == other.last_used
            && self.lowest_unanswered == other.lowest_unanswered
            && self.answers == other.answers
    }
}

impl SessionTable {
    /// Creates an empty table.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        Self {
            policy: SessionPolicy::unlogged(limits),
            has_named_limits: false,
            sessions: BTreeMap::new(),
            by_use: BTreeMap::new(),
            answer_bytes: 0,
            changed: ChangedRows::default(),
        }
    }

    /// Returns the number of open sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the size of the cached responses, as counted against the limit.
    #[must_use]
    pub fn answer_bytes(&self) -> usize {
        self.answer_bytes
    }

    /// Applies the session entry at index `at`.
    pub fn step(&mut self, at: Index, content: &Bytes) -> SessionStep {
        if let Some(policy) = SessionPolicy::decode_open(content) {
            (self.policy, self.has_named_limits) = (policy, true);
            self.changed.mark_limits();
            self.expire_answers();
            return self.open(at);
        }
        match SessionCommand::decode(content) {
            Some(SessionCommand::Open) => self.open(at),
            Some(SessionCommand::Close { session }) => {
                self.remove(session);
                SessionStep::Closed
            }
            Some(SessionCommand::Command { session, sequence, lowest_unanswered, command }) => {
                self.on_command(at, session, sequence, lowest_unanswered, command)
            }
            None => SessionStep::Refused(SessionRefusal::Malformed),
        }
    }

    /// Caches the response to a [`Fresh`](SessionStep::Fresh) command.
    pub fn record(&mut self, session: SessionId, sequence: u64, answer: Bytes) {
        self.cache(session, sequence, Cached::Shared(answer));
    }

    pub(crate) fn cache(&mut self, session: SessionId, sequence: u64, answer: Cached) {
        let Some(open) = self.sessions.get_mut(&session) else { return };
        self.answer_bytes += answer_cost(&answer);
        self.changed.mark_response(session, sequence, &answer);
        open.answers.insert(sequence, answer);
        // This session is the most recently used, so it is evicted only if it exceeds the limit
        // alone.
        self.expire_answers();
    }

    /// Evicts by size, which only a table without logged evictions does.
    fn expire_answers(&mut self) {
        let SessionPolicy { limits, logs_evictions } = self.policy;
        while !logs_evictions && limits.answer_bytes_max < self.answer_bytes && self.expire_one() {}
    }

    fn open(&mut self, at: Index) -> SessionStep {
        let count_max = self.policy.limits.session_count_max.max(1);
        while count_max <= self.sessions.len() && self.expire_one() {}
        let id = SessionId(at.get());
        self.sessions.insert(id, Session::new(at, 1, Responses::default()));
        self.by_use.insert(at, id);
        self.changed.mark_header(id);
        SessionStep::Opened(id)
    }

    fn on_command(
        &mut self,
        at: Index,
        id: SessionId,
        sequence: u64,
        lowest_unanswered: u64,
        command: Bytes,
    ) -> SessionStep {
        let Some(session) = self.sessions.get_mut(&id) else {
            return SessionStep::Refused(SessionRefusal::Expired);
        };
        // Consecutive commands of one session leave the order unchanged.
        if session.last_used.get().checked_add(1) != Some(at.get()) {
            self.by_use.remove(&std::mem::replace(&mut session.listed_at, at));
            self.by_use.insert(at, id);
        }
        session.last_used = at;
        self.changed.mark_header(id);
        if session.lowest_unanswered < lowest_unanswered {
            session.lowest_unanswered = lowest_unanswered;
            session.answers.remove_below(lowest_unanswered, |sequence, answer| {
                self.changed.mark_response(id, sequence, answer);
                self.answer_bytes -= answer_cost(answer);
            });
        }
        if sequence < session.lowest_unanswered {
            return SessionStep::Refused(SessionRefusal::Answered);
        }
        match session.answers.get(sequence) {
            Some(answer) => SessionStep::Repeated(answer.clone().into_bytes()),
            None => SessionStep::Fresh { session: id, sequence, command },
        }
    }

    /// Evicts the least recently used session. Returns `false` if there is none.
    fn expire_one(&mut self) -> bool {
        let Some((_, &id)) = self.by_use.first_key_value() else { return false };
        self.remove(id);
        true
    }

    fn remove(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&id) {
            self.by_use.remove(&session.listed_at);
            self.changed.mark_header(id);
            for (sequence, answer) in session.answers.iter() {
                self.changed.mark_response(id, sequence, answer);
                self.answer_bytes -= answer_cost(answer);
            }
        }
    }

    /// Encodes the table for a snapshot.
    ///
    /// ```text
    ///   version 1 │ count │ per session: id │ last_used │ lowest_unanswered │ count │
    ///                       per response: sequence │ length │ bytes
    ///   version 2 │ session_count_max │ answer_bytes_max │ count │ … as in version 1
    /// ```
    ///
    /// The version is one byte. All other numbers are 8 bytes, little-endian. Version 2 is used
    /// once a log entry has set the limits.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        if self.has_named_limits {
            bytes.push(TABLE_WITH_LIMITS);
            self.policy.put(&mut bytes);
        } else {
            bytes.push(TABLE);
        }
        put_u64(&mut bytes, count(self.sessions.len()));
        for (id, session) in &self.sessions {
            put_u64(&mut bytes, id.0);
            put_u64(&mut bytes, session.last_used.get());
            put_u64(&mut bytes, session.lowest_unanswered);
            put_u64(&mut bytes, count(session.answers.len()));
            for (sequence, answer) in session.answers.iter() {
                put_u64(&mut bytes, sequence);
                put_u64(&mut bytes, count(answer.len()));
                bytes.extend_from_slice(answer);
            }
        }
        bytes
    }

    /// Decodes the output of [`encode`](Self::encode). Returns `None` for invalid input. `limits`
    /// applies if the encoding contains no limits.
    #[must_use]
    pub fn decode(bytes: &[u8], limits: SessionLimits) -> Option<Self> {
        let (&version, mut rest) = bytes.split_first()?;
        let mut table = match version {
            TABLE => Self::new(limits),
            TABLE_WITH_LIMITS => {
                let policy = SessionPolicy::take(&mut rest)?;
                Self { policy, has_named_limits: true, ..Self::new(limits) }
            }
            _ => return None,
        };
        for _ in 0..take_u64(&mut rest)? {
            let id = SessionId(take_u64(&mut rest)?);
            let last_used = Index(take_u64(&mut rest)?);
            let lowest_unanswered = take_u64(&mut rest)?;
            let mut answers = Responses::default();
            for _ in 0..take_u64(&mut rest)? {
                let sequence = take_u64(&mut rest)?;
                let len = usize::try_from(take_u64(&mut rest)?).ok()?;
                let (answer, after) = rest.split_at_checked(len)?;
                rest = after;
                let answer = Cached::copy_of(answer);
                table.answer_bytes += answer_cost(&answer);
                if answers.insert(sequence, answer).is_some() {
                    return None;
                }
            }
            table.by_use.insert(last_used, id);
            table.sessions.insert(id, Session::new(last_used, lowest_unanswered, answers));
        }
        let is_sound = table.by_use.len() == table.sessions.len();
        (is_sound && rest.is_empty()).then_some(table)
    }
}

const TABLE: u8 = 1;
const TABLE_WITH_LIMITS: u8 = 2;

/// Size charged to the cache limit for a response.
fn answer_cost(answer: &[u8]) -> usize {
    const ANSWER_OVERHEAD: usize = 32;
    ANSWER_OVERHEAD + answer.len()
}

fn put_u64(bytes: &mut Vec<u8>, number: u64) {
    bytes.extend(number.to_le_bytes());
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let (number, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    Some(u64::from_le_bytes(*number))
}

fn count(len: usize) -> u64 {
    u64::try_from(len).expect("a length fits in 64 bits")
}

/// A response that can be cached in a [`SessionTable`]. Cached responses are replicated state, so
/// the encoding must be lossless and deterministic.
pub trait SessionResponse: Sized {
    /// Serializes the response.
    fn to_bytes(&self) -> Bytes;

    /// Deserializes a response. Returns `None` for invalid input.
    fn from_bytes(bytes: &Bytes) -> Option<Self>;
}

impl SessionResponse for Bytes {
    fn to_bytes(&self) -> Bytes {
        self.clone()
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        Some(bytes.clone())
    }
}

impl SessionResponse for Vec<u8> {
    fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self)
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        Some(bytes.to_vec())
    }
}

impl SessionResponse for String {
    fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.as_bytes())
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        Self::from_utf8(bytes.to_vec()).ok()
    }
}

impl SessionResponse for () {
    fn to_bytes(&self) -> Bytes {
        Bytes::new()
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        bytes.is_empty().then_some(())
    }
}

impl SessionResponse for u64 {
    fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(&self.to_le_bytes())
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        Some(Self::from_le_bytes(bytes[..].try_into().ok()?))
    }
}

impl SessionResponse for usize {
    fn to_bytes(&self) -> Bytes {
        count(*self).to_bytes()
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        Self::try_from(u64::from_bytes(bytes)?).ok()
    }
}

impl SessionResponse for bool {
    fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(&[u8::from(*self)])
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        match bytes[..] {
            [0] => Some(false),
            [1] => Some(true),
            _ => None,
        }
    }
}

impl<T: SessionResponse, E: SessionResponse> SessionResponse for Result<T, E> {
    fn to_bytes(&self) -> Bytes {
        let value = self.as_ref().map_or_else(E::to_bytes, T::to_bytes);
        [&[u8::from(self.is_err())], &value[..]].concat().into()
    }

    fn from_bytes(bytes: &Bytes) -> Option<Self> {
        match bytes.first()? {
            0 => T::from_bytes(&bytes.slice(1..)).map(Ok),
            1 => E::from_bytes(&bytes.slice(1..)).map(Err),
            _ => None,
        }
    }
}
