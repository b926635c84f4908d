//! Compares a node's initial state with that of the cluster's founders.
//!
//! A node that has no snapshot applies the log to the state that its program passed to
//! [`Typed::new`](crate::Typed::new). The founders record theirs in the log, and the first record is
//! authoritative.

use std::io;

use kontiki_raft::Bytes;

use super::{
    Application,
    dropped::Tolerance,
    encoding::invalid,
    round_trip::RoundTrip,
    state::{self, Encoded},
    structure::{digest, ordered_digest},
};

/// A larger state is only identified in the log, not included.
const INCLUDED_BYTES_MAX: usize = 1 << 20;

/// A state contains a hash set if its order changes within this many decodings.
const ORDER_SAMPLES: usize = 32;

/// An initial state, as the log records it.
#[derive(Clone, Debug)]
pub(crate) struct InitialState {
    /// The `Application::VERSION` of the node that encoded it.
    pub(super) release: u32,
    pub(super) digest: u64,
    pub(super) length: u64,
    pub(super) value: Option<Bytes>,
}

/// How a node's initial state relates to the recorded one.
pub(super) enum Relation<A> {
    Equal,
    /// The recorded state has the same elements, but a sequence has another order.
    Reordered(A),
    /// It differs. Contains the recorded state if the log includes it.
    Different(Option<A>),
}

impl InitialState {
    /// Describes this node's own state. If decoding would change it, it is only identified, so that
    /// no other node adopts the changed state.
    pub(super) fn own<A: Application>(state: &mut A) -> io::Result<Self> {
        let mut own = Self::of(state)?;
        own.value.take_if(|value| {
            let round_trip = Encoded::parse(value).and_then(Encoded::verify::<A>);
            matches!(round_trip, Ok(RoundTrip::Changed { .. }))
        });
        Ok(own)
    }

    fn of<A: Application>(state: &mut A) -> io::Result<Self> {
        let value = state::encode(&[], state)?;
        let (digest, length) = (digest(&value), value.len() as u64);
        let value = (value.len() <= INCLUDED_BYTES_MAX).then(|| value.into());
        Ok(Self { release: A::VERSION, digest, length, value })
    }

    pub(super) fn compare<A: Application>(&self, recorded: &Self) -> io::Result<Relation<A>> {
        let Some(value) = &recorded.value else {
            // Another release may have other fields, so only missing data can be detected.
            let is_plausible =
                self.release != recorded.release && recorded.length / 2 <= self.length;
            let is_equal = self.digest == recorded.digest || is_plausible;
            return Ok(if is_equal { Relation::Equal } else { Relation::Different(None) });
        };
        if self.value == recorded.value {
            return Ok(Relation::Equal);
        }
        // Decoding it with this release's types accounts for added, renamed and removed fields.
        let is_newer = self.release < recorded.release;
        let tolerance = if is_newer { Tolerance::Additions } else { Tolerance::EmptyAdditions };
        let load = || {
            Encoded::parse(value)?.load::<A>(tolerance, recorded.release).map_err(|error| {
                invalid(format!(
                    "cannot decode the cluster's initial state: {error}; give new fields \
                 `#[serde(default)]` and renamed ones `#[serde(rename)]`, list removed ones in \
                 `Application::REMOVED_FIELDS`, or implement `Application::migrate`"
                ))
            })
        };
        let mut state = load()?;
        let converted = Self::of(&mut state)?;
        if converted.digest != self.digest {
            return Ok(Relation::Different(Some(state)));
        }
        // Adopting the recorded state resets fields that serde skips, so it must be necessary.
        let order = |it: &Self| it.value.as_deref().map(ordered_digest);
        if order(&converted) == order(self) {
            return Ok(Relation::Equal);
        }
        for _ in 0..ORDER_SAMPLES {
            if order(&Self::of(&mut load()?)?) != order(&converted) {
                return Ok(Relation::Equal);
            }
        }
        Ok(Relation::Reordered(state))
    }
}
