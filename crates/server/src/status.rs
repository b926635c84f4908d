//! gRPC errors, including etcd's error codes and messages.
//!
//! Clients match the *message* and look up the code in their own table, so both must match etcd
//! exactly. The table describes the API, and includes errors that this server never returns.

use kontiki::{ChangeError, ProposeError, ReadError, Rejection, TransferError};
use kontiki_store::{RequestError, StoreError};
use tonic::{Code, Status};

macro_rules! refusals {
    ($($name:ident = $code:ident $message:literal;)*) => {
        /// An error defined by etcd. [`message`](Self::message) returns its exact text.
        #[doc(alias("rpctypes", "rejection"))]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        #[expect(missing_docs, reason = "each variant is documented by its message")]
        pub enum Refusal {
            $($name,)*
        }

        impl Refusal {
            /// All variants.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the gRPC status code.
            #[must_use]
            pub const fn code(self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                }
            }

            /// Returns the message that clients match against.
            #[must_use]
            pub const fn message(self) -> &'static str {
                match self {
                    $(Self::$name => concat!("etcdserver: ", $message),)*
                }
            }
        }
    };
}

refusals! {
    EmptyKey = InvalidArgument "key is not provided";
    KeyNotFound = InvalidArgument "key not found";
    ValueProvided = InvalidArgument "value is provided";
    LeaseProvided = InvalidArgument "lease is provided";
    TooManyOperations = InvalidArgument "too many operations in txn request";
    DuplicateKey = InvalidArgument "duplicate key given in txn request";
    InvalidClientApiVersion = InvalidArgument "invalid client api version";
    InvalidSortOption = InvalidArgument "invalid sort option";
    RequestTooLarge = InvalidArgument "request is too large";
    InvalidMemberUrls = InvalidArgument "given member URLs are invalid";
    UserEmpty = InvalidArgument "user name is empty";
    RoleEmpty = InvalidArgument "role name is empty";
    AuthFailed = InvalidArgument "authentication failed, invalid user ID or password";
    PermissionNotGiven = InvalidArgument "permission not given";
    InvalidAuthManagement = InvalidArgument "invalid auth management";
    AuthRevisionIsOld = InvalidArgument "revision of auth store is old";
    WrongDowngradeFormat = InvalidArgument "wrong downgrade target version format";
    InvalidDowngradeTarget = InvalidArgument "invalid downgrade target version";

    Compacted = OutOfRange "mvcc: required revision has been compacted";
    FutureRevision = OutOfRange "mvcc: required revision is a future revision";
    LeaseTtlTooLarge = OutOfRange "too large lease TTL";

    NoSpace = ResourceExhausted "mvcc: database space exceeded";
    TooManyRequests = ResourceExhausted "too many requests";

    LeaseNotFound = NotFound "requested lease not found";
    MemberNotFound = NotFound "member not found";

    LeaseExists = FailedPrecondition "lease already exists";
    MemberExists = FailedPrecondition "member ID already exist";
    PeerUrlsExist = FailedPrecondition "Peer URLs already exists";
    MemberNotLearner = FailedPrecondition "can only promote a learner member";
    LearnerNotReady = FailedPrecondition
        "can only promote a learner member which is in sync with leader";
    TooManyLearners = FailedPrecondition "too many learner members in cluster";
    ClusterIdMismatch = FailedPrecondition "cluster ID mismatch";
    RootUserNotFound = FailedPrecondition "root user does not exist";
    RootRoleNotGranted = FailedPrecondition "root user does not have root role";
    UserExists = FailedPrecondition "user name already exists";
    UserNotFound = FailedPrecondition "user name not found";
    RoleExists = FailedPrecondition "role name already exists";
    RoleNotFound = FailedPrecondition "role name not found";
    RoleNotGranted = FailedPrecondition "role is not granted to the user";
    PermissionNotGranted = FailedPrecondition "permission is not granted to the role";
    AuthNotEnabled = FailedPrecondition "authentication is not enabled";
    NotLeader = FailedPrecondition "not leader";
    NotCapable = FailedPrecondition "not capable";
    NotForLearners = FailedPrecondition "rpc not supported for learner";
    BadLeaderTransferee = FailedPrecondition "bad leader transferee";
    ClusterVersionNotFound = FailedPrecondition "cluster version not found during downgrade";
    DowngradeInProgress = FailedPrecondition "cluster has a downgrade job in progress";
    NoDowngrade = FailedPrecondition "no inflight downgrade job";

    // The client library lists FAILED_PRECONDITION, but etcd sends UNKNOWN.
    NotEnoughStartedMembers = Unknown
        "re-configuration failed due to not enough started members";

    PermissionDenied = PermissionDenied "permission denied";
    InvalidAuthToken = Unauthenticated "invalid auth token";

    NoLeader = Unavailable "no leader";
    LeaderChanged = Unavailable "leader changed";
    Stopped = Unavailable "server stopped";
    TimedOut = Unavailable "request timed out";
    TimedOutLeaderFailed = Unavailable
        "request timed out, possibly due to previous leader failure";
    TimedOutConnectionLost = Unavailable
        "request timed out, possibly due to connection lost";
    TimedOutApplying = Unavailable
        "request timed out, waiting for the applied index took too long";
    Unhealthy = Unavailable "unhealthy cluster";

    Corrupt = DataLoss "corrupt cluster";
    WatchCanceled = Cancelled "watch canceled";
    RequestCanceled = Cancelled "request canceled";
    DeadlineExceeded = DeadlineExceeded "context deadline exceeded";
}

/// The error type of request handlers.
#[derive(Debug)]
pub(crate) struct Failure(pub(crate) Status);

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self(Status::new(refusal.code(), refusal.message()))
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Self::from(match error {
            RequestError::EmptyKey => Refusal::EmptyKey,
            RequestError::EmptyOperation => Refusal::KeyNotFound,
            RequestError::ValueProvided => Refusal::ValueProvided,
            RequestError::LeaseProvided => Refusal::LeaseProvided,
            RequestError::TooManyOperations => Refusal::TooManyOperations,
            RequestError::DuplicateKey => Refusal::DuplicateKey,
            RequestError::InvalidSortOption => Refusal::InvalidSortOption,
            other => return Self(Status::unknown(other.to_string())),
        })
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::from(match error {
            StoreError::Compacted => Refusal::Compacted,
            StoreError::FutureRevision => Refusal::FutureRevision,
            StoreError::KeyNotFound => Refusal::KeyNotFound,
            StoreError::LeaseNotFound => Refusal::LeaseNotFound,
            StoreError::LeaseExists => Refusal::LeaseExists,
            // etcd has no such limit or message. This code stops clients from retrying.
            StoreError::TooLarge | StoreError::WriteTooLarge => {
                return Self(Status::resource_exhausted(format!("etcdserver: {error}")));
            }
            StoreError::DeletionTooLarge { bytes, bytes_max, .. } => {
                return Self(deletion_too_large(bytes, bytes_max));
            }
            StoreError::InvalidImport => {
                return Self(Status::invalid_argument(format!("etcdserver: {error}")));
            }
            StoreError::Fatal(kontiki_store::Fatal::Corrupt { .. }) => {
                return Self(Status::unavailable(
                    "etcdserver: the requested data is corrupt on this member; use another endpoint",
                ));
            }
            // This node is stopping or has stopped, so the client should try another.
            StoreError::Fatal(_) => Refusal::Stopped,
            other => return Self(Status::unknown(other.to_string())),
        })
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        Self::from(match error {
            ProposeError::Rejected(Rejection::NoQuorum) => return Self(single_copy()),
            ProposeError::Rejected(rejection) => of_rejection(&rejection),
            // The write was definitely not applied. etcd has no equivalent; this error is
            // retryable.
            ProposeError::Superseded { .. } => Refusal::LeaderChanged,
            ProposeError::Stopped(_) => Refusal::Stopped,
            // The leader failed or is unreachable. The write may have committed, or may commit
            // later.
            ProposeError::Unknown { .. } => Refusal::TimedOutLeaderFailed,
            _ => Refusal::TimedOut,
        })
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        Self::from(match error {
            ReadError::Rejected(rejection) => of_rejection(&rejection),
            ReadError::Stopped(_) => Refusal::Stopped,
            _ => Refusal::TimedOut,
        })
    }
}

/// Maps a Raft rejection. Requests wait for a leader until their deadline, so most rejections are
/// reported as timeouts.
fn of_rejection(rejection: &Rejection) -> Refusal {
    match rejection {
        Rejection::Busy => Refusal::TooManyRequests,
        Rejection::TooLarge { .. } => Refusal::RequestTooLarge,
        Rejection::Stopped => Refusal::Stopped,
        Rejection::NotLeader { .. }
        | Rejection::Transferring { .. }
        | Rejection::NotReady
        | Rejection::NoState
        | Rejection::NoSessions
        | Rejection::MembershipInProgress { .. }
        | Rejection::MembershipChanged { .. }
        | Rejection::InvalidChange(_)
        | Rejection::NoQuorum => Refusal::TimedOut,
        Rejection::NoSpace => Refusal::NoSpace,
    }
}

/// Maps the error of a membership change.
pub(crate) fn of_change(error: ProposeError) -> Failure {
    let refusal = match error {
        ProposeError::Rejected(Rejection::InvalidChange(why)) => match why {
            ChangeError::NoSuchMember(_) => Refusal::MemberNotFound,
            ChangeError::NotALearner(_) | ChangeError::NotAVoter(_) => Refusal::MemberNotLearner,
            ChangeError::NotCaughtUp(_) => Refusal::LearnerNotReady,
            ChangeError::NoVoters => Refusal::NotEnoughStartedMembers,
            ChangeError::AddressInUse(_) => Refusal::PeerUrlsExist,
            // etcd has no equivalent errors.
            other @ (ChangeError::Empty | ChangeError::TooManyVoters { .. }) => {
                return Failure(Status::failed_precondition(format!("etcdserver: {other}")));
            }
        },

        other => return other.into(),
    };
    refusal.into()
}

/// Maps the error of a leadership transfer.
pub(crate) fn of_transfer(error: &TransferError) -> Failure {
    match error {
        TransferError::NotLeader { .. } => Refusal::NotLeader,
        TransferError::Stopped(_) => Refusal::Stopped,
        _ => Refusal::TimedOut,
    }
    .into()
}

/// Why a member with a hung disk fails its health checks.
pub(crate) const DISK_HUNG: &str =
    "the disk does not complete writes; this member cannot vote or store entries";

/// The member's disk hangs.
pub(crate) fn disk_hung() -> Status {
    Status::unavailable(format!("kontiki: {DISK_HUNG}"))
}

/// A membership change would leave too few working voters, because of these `problems`.
pub(crate) fn unhealthy_because(problems: &[String]) -> Status {
    Status::unavailable(format!("{}: {}", Refusal::Unhealthy.message(), problems.join(", ")))
}

/// The target of a leadership transfer is out of space.
pub(crate) fn transferee_is_full(id: u64) -> Status {
    Status::failed_precondition(format!(
        "{}: the disk of member {id:x} is full; free space on it, or choose another member",
        Refusal::BadLeaderTransferee.message()
    ))
}

/// The member already has a pending replacement.
pub(crate) fn replaced_already(id: u64, by: u64, peer_urls: &[String]) -> Status {
    Status::failed_precondition(format!(
        "etcdserver: member {id:x} is already being replaced by {by:x} at {}, which has not \
         caught up yet; start the replacement, or remove it first",
        peer_urls.join(",")
    ))
}

/// The request needs a feature level that the cluster has not reached.
pub(crate) fn level_too_low(needed: u64, level: u64, lagging: &[String]) -> Status {
    Status::failed_precondition(format!(
        "{}: the request requires feature level {needed}, but the cluster stays at level {level} \
         until {}",
        Refusal::NotCapable.message(),
        match lagging {
            // All members support the level, but it is not confirmed yet.
            [] => "all members have confirmed their supported level, or the downgrade is cancelled"
                .to_owned(),
            lagging => format!("all members are upgraded: {}", lagging.join(", ")),
        }
    ))
}

/// The previous version does not support the cluster's feature level, so a downgrade is impossible.
pub(crate) fn no_way_back(level: u64, known: u64) -> Status {
    Status::failed_precondition(format!(
        "{}: cannot downgrade: the cluster is at feature level {level}, but the previous release \
         supports only level {known}; restore a backup into a new etcd or Kontiki cluster instead",
        Refusal::NotCapable.message()
    ))
}

/// A write, a watch, a linearizable read or a backup arrived during an import that preserves revisions.
pub(crate) fn importing() -> Status {
    Status::unavailable(
        "etcdserver: an import is in progress; complete it, or end it with `kontiki import --abort`",
    )
}

/// The port is open only because of a root password, which has not enabled authentication.
pub(crate) fn only_local() -> Status {
    Status::permission_denied(
        "etcdserver: remote clients are rejected while authentication is disabled; run `kontiki user \
         add root` and `kontiki auth enable` on the member, or set its --listen-client-urls",
    )
}

pub(crate) fn no_archive() -> Status {
    Status::failed_precondition("etcdserver: this member has no --archive-url")
}

pub(crate) fn not_uploading() -> Status {
    Status::failed_precondition(
        "etcdserver: this member does not upload to the archive; if it is the leader, check its log",
    )
}

pub(crate) fn import_superseded() -> Status {
    Status::aborted("etcdserver: the import state has changed")
}

pub(crate) fn import_needs_empty_cluster() -> Status {
    Status::failed_precondition("etcdserver: the cluster already has keys")
}

pub(crate) fn too_many_voters(limit: usize) -> Status {
    Status::failed_precondition(format!(
        "etcdserver: a cluster can have at most {limit} voting members; remove a member first, or \
         add the new one as a learner"
    ))
}

/// Enabling authentication would lock root out.
pub(crate) fn root_cannot_log_in() -> Status {
    Status::failed_precondition(
        "etcdserver: cannot enable authentication: root has no password and client certificate \
         authentication is off, so root would be locked out; delete root and add it again with a \
         password, or start the servers with --trusted-ca-file or --allow-passwordless-root",
    )
}

/// This server has no private key to sign tokens with. The message is etcd's.
pub(crate) fn only_checks_tokens() -> Status {
    Status::unknown("auth: token signing attempted with verify-only key")
}

/// The password is too long for bcrypt, which would truncate it.
pub(crate) fn password_too_long() -> Status {
    Status::invalid_argument("etcdserver: password exceeds the maximum of 72 bytes")
}

/// Another request rewrote a lock or election key while it was being released.
pub(crate) fn lock_key_rewritten() -> Status {
    Status::unavailable("etcdserver: the lock key was modified during its release; retry")
}

/// A keepalive stream ends, because its renewal is stuck on this member.
pub(crate) fn cannot_renew() -> Status {
    Status::unavailable(
        "etcdserver: this member cannot renew leases, because its disk is stalled or it is behind \
         in applying entries; use another endpoint",
    )
}

/// Writing the backup failed.
pub(crate) fn no_backup(error: &std::io::Error) -> Status {
    Status::unknown(format!("etcdserver: cannot create a backup: {error}"))
}

pub(crate) fn deletion_too_large(bytes: u64, bytes_max: u64) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: the deletion needs {bytes} bytes of memory, but only {bytes_max} are \
         available; delete the keys in smaller ranges, or raise the memory limit"
    ))
}

pub(crate) fn no_memory_for_backup(bytes: u64, bytes_max: u64) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: a backup of the leases, users and roles needs {bytes} bytes of memory, but only \
         {bytes_max} are available; raise the memory limit of one member, and back up that member"
    ))
}

/// The store is being repaired and has no valid state to serve.
pub(crate) fn refetching() -> Status {
    Status::unavailable(
        "etcdserver: this member's store was corrupt and is being resynchronized from peers; use \
         another endpoint",
    )
}

/// The member has stopped applying entries.
pub(crate) fn out_of_memory() -> Status {
    Status::unavailable(
        "etcdserver: this member is out of memory and resumes once the data fits; use another \
         endpoint, and delete keys and compact or raise the memory limit",
    )
}

/// The range option needs the complete result, so it cannot be streamed.
pub(crate) fn not_streamed(what: &str) -> Status {
    Status::unimplemented(format!("RangeStream does not support {what}"))
}

/// Rejects a request to a member that has not caught up with its cluster yet.
pub(crate) fn joining() -> Status {
    Status::unavailable(
        "etcdserver: this member has not finished joining its cluster; retry or use another endpoint",
    )
}

/// The revision of a streamed response is no longer pinned.
pub(crate) fn interrupted() -> Failure {
    let text = "etcdserver: a compaction or a snapshot has interrupted a large response";
    Status::unavailable(text).into()
}

/// A streamed response does not match the length that was sent before it.
pub(crate) fn length_changed() -> Failure {
    Status::internal("etcdserver: a large response differs from its measured length").into()
}

/// A write was applied, and there is no memory for its response.
pub(crate) fn response_lost() -> Failure {
    let text = "etcdserver: the write was applied, but its response does not fit into memory";
    Status::unknown(text).into()
}

/// `--require-two-copies` has rejected a write.
fn single_copy() -> Status {
    Status::unavailable(
        "etcdserver: the write was rejected because only one data node is available and \
         --require-two-copies is set; restart or replace the other data node",
    )
}

pub(crate) fn transferee_is_witness(id: u64) -> Status {
    Status::failed_precondition(format!(
        "{}: member {id:x} is a witness, which cannot lead; choose a data node",
        Refusal::BadLeaderTransferee.message()
    ))
}

pub(crate) fn invalid_witness_name(bytes_max: usize) -> Status {
    Status::invalid_argument(format!(
        "etcdserver: the name of a witness must have 1 to {bytes_max} bytes, without `,` or `=`"
    ))
}

/// A witness has received a request that needs data.
pub(crate) fn witness() -> Status {
    Status::unavailable("etcdserver: this member is a witness and stores no data; use a data node")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd's errors, transcribed independently of the table above.
    const TABLE: &str = include_str!("../tests/data/refusals.txt");

    #[test]
    fn every_rejection_has_etcds_code_and_text() {
        let mut expected: Vec<&str> = TABLE.lines().filter(|line| !line.starts_with('#')).collect();
        let mut actual: Vec<String> = Refusal::ALL
            .iter()
            .map(|refusal| format!("{:?}: {}", refusal.code(), refusal.message()))
            .collect();
        expected.sort_unstable();
        actual.sort_unstable();
        assert_eq!(actual, expected);
    }

    #[test]
    fn a_write_with_an_oversized_response_returns_resource_exhausted() {
        let Failure(status) = StoreError::TooLarge.into();
        assert_eq!(status.code(), Code::ResourceExhausted);
        let text = "etcdserver: the response would be too large";
        assert_eq!(status.message(), text);
    }
}
