//! The `grpc-timeout` header, in which a client sends its deadline, and the errors at that deadline.
//!
//! etcd's Go client retries any request that fails with `DEADLINE_EXCEEDED` or `CANCELLED` before
//! its own deadline. The server cannot know that time: clocks run at different rates, and proxies
//! shorten timeouts. A write that may take effect must therefore never end with these codes.
//!
//! That client also repeats `LeaseGrant` after `UNAVAILABLE`, which can leave an unused lease.

use std::time::Duration;

use http::HeaderMap;
use tonic::Code;

pub(crate) use crate::state::proposals::deadline::{Deadline, exceeded};
use crate::{
    environment::Env,
    net::grpc::headers::TIMEOUT,
    proto::UnaryRpc,
    status::{Failure, Refusal},
};

/// How long an expired write waits for its client to cancel it.
const CANCELLATION_GRACE: Duration = Duration::from_millis(100);

/// Parses the `grpc-timeout` header: up to eight digits and a unit.
pub(crate) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(&TIMEOUT)?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u32 = count.parse().ok()?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count)
}

/// Whether a client may send a unary request again after it has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    Safe,
    Unsafe,
}

impl Retry {
    /// Classifies a request before its handler starts. One that has already expired never runs.
    pub(crate) fn of(rpc: UnaryRpc, deadline: Deadline, env: &Env) -> Self {
        if is_repeatable(rpc) || deadline.has_passed(env) { Self::Safe } else { Self::Unsafe }
    }

    /// Replaces the error of an expired write. The delay lets a client with an accurate clock report
    /// its own deadline, which is the error that applications test for. Drop the handler first.
    pub(crate) async fn report<T>(
        self,
        env: &Env,
        result: Result<T, Failure>,
    ) -> Result<T, Failure> {
        let is_expired = result.as_ref().is_err_and(|it| it.0.code() == Code::DeadlineExceeded);
        if self == Self::Safe || !is_expired {
            return result;
        }
        env.sleep(CANCELLATION_GRACE).await;
        Err(Refusal::TimedOut.into())
    }
}

/// Whether an RPC is safe to repeat. A repeated `Lock` or `Campaign` replaces the abandoned attempt.
fn is_repeatable(rpc: UnaryRpc) -> bool {
    matches!(
        rpc,
        UnaryRpc::Range
            | UnaryRpc::LeaseTimeToLive
            | UnaryRpc::LeaseLeases
            | UnaryRpc::Lock
            | UnaryRpc::Campaign
            | UnaryRpc::Leader
            | UnaryRpc::AuthStatus
            | UnaryRpc::Authenticate
            | UnaryRpc::UserGet
            | UnaryRpc::UserList
            | UnaryRpc::RoleGet
            | UnaryRpc::RoleList
            | UnaryRpc::MemberList
            | UnaryRpc::Redundancy
            | UnaryRpc::Health
            | UnaryRpc::Timeline
            | UnaryRpc::Top
            | UnaryRpc::Defragment
            | UnaryRpc::Hash
            | UnaryRpc::HashKV
            | UnaryRpc::Status
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grpc_timeout_header_is_parsed() {
        let read = |text: &str| {
            timeout(&HeaderMap::from_iter([(
                "grpc-timeout".parse().unwrap(),
                http::HeaderValue::from_bytes(text.as_bytes()).unwrap(),
            )]))
        };
        assert_eq!(read("100m"), Some(Duration::from_millis(100)));
        assert_eq!(read("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for text in ["", "m", "1", "1x", "-1S", "é"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
