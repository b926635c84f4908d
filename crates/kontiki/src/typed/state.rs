//! Encodes and decodes an application's state, on a larger stack if it is deeply nested.

use std::{
    fmt, io,
    panic::resume_unwind,
    thread::{self, Scope, ScopedJoinHandle},
};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Application,
    dropped::{self, Rules, Tolerance},
    encoding::{LEVELS_MAX, invalid},
    round_trip::{self, RoundTrip},
    serializer::{NestedOptions, Serializer},
    structure,
};

/// A state of at most this depth is handled on the calling thread.
const SHALLOW_LEVELS: usize = 64;

/// The deepest state that can be encoded.
pub(super) const ENCODED_LEVELS_MAX: usize = 4_096;

/// Earlier releases wrote any state that fitted on their stack.
pub(super) const DECODED_LEVELS_MAX: usize = 4 * ENCODED_LEVELS_MAX;

/// Only the pages that the recursion touches take memory.
const STACK_BYTES: usize = 128 << 20;

/// A state that another release has encoded. See [`Application::migrate`].
pub struct StoredState<'a> {
    value: &'a [u8],
    rules: Rules,
}

impl StoredState<'_> {
    /// Decodes the state as `T`, which is typically a copy of the state's earlier definition.
    ///
    /// # Errors
    ///
    /// Fails if the state does not match `T`, or has a field that is neither in `T` nor in
    /// [`Application::REMOVED_FIELDS`].
    pub fn decode<T: Serialize + DeserializeOwned>(&self) -> io::Result<T> {
        dropped::decode(self.value, self.rules)
    }
}

impl fmt::Debug for StoredState<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredState").field("bytes", &self.value.len()).finish()
    }
}

/// The encoding of a state, which is not truncated.
#[derive(Clone, Copy)]
pub(super) struct Encoded<'a> {
    pub(super) value: &'a [u8],
    depth: usize,
}

impl<'a> Encoded<'a> {
    /// Finds the state at the start of `bytes`.
    pub(super) fn parse(bytes: &'a [u8]) -> io::Result<Self> {
        let value = structure::first_value(bytes).map(|(value, depth)| Self { value, depth });
        value.ok_or_else(|| invalid("the state is truncated"))
    }

    /// Decodes the state that `release` has written, or migrates it if that fails.
    pub(super) fn load<A: Application>(self, tolerance: Tolerance, release: u32) -> io::Result<A> {
        // A migration could mistake a later structure for the earlier one that it expects.
        if A::VERSION < release {
            return self.read::<A, A>(tolerance, |stored| stored.decode());
        }
        self.read::<A, A>(tolerance, |stored| {
            stored.decode().or_else(|error| {
                A::migrate(stored).map_err(|cause| match cause.kind() {
                    io::ErrorKind::Unsupported => error,
                    _ => invalid(format!("{error}, and `Application::migrate` failed: {cause}")),
                })
            })
        })
    }

    /// Checks that this release can decode its own encoding, and compares the result with it.
    pub(super) fn verify<A: Application>(self) -> io::Result<RoundTrip> {
        self.read::<A, _>(Tolerance::Nothing, |it| round_trip::check::<A>(it.value, it.rules))
    }

    fn read<A: Application, T: Send>(
        self,
        tolerance: Tolerance,
        read: fn(&StoredState<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let read = move |levels_max| {
            let rules = Rules { tolerance, removed: A::REMOVED_FIELDS, levels_max };
            read(&StoredState { value: self.value, rules })
        };
        if self.depth <= SHALLOW_LEVELS {
            return read(LEVELS_MAX);
        }
        thread::scope(|scope| join(spawn(scope, move || read(DECODED_LEVELS_MAX))?))
    }
}

/// Appends the encoding of `state` to `prefix`. The reference is exclusive because the state need
/// not be `Sync`.
pub(super) fn encode<A: Application>(prefix: &[u8], state: &mut A) -> io::Result<Vec<u8>> {
    let serializer = |levels_max| Serializer::new(prefix.to_vec(), levels_max);
    encode_with(serializer(SHALLOW_LEVELS), state).or_else(|_| {
        let encode = move || encode_with(serializer(ENCODED_LEVELS_MAX), state);
        thread::scope(|scope| join(spawn(scope, encode)?))
    })
}

/// Encodes a [sample](Serializer::sampling) of `state`.
pub(super) fn sample<A: Application>(state: &mut A) -> io::Result<Vec<u8>> {
    let encode = move || encode_with(Serializer::sampling(ENCODED_LEVELS_MAX), state);
    thread::scope(|scope| join(spawn(scope, encode)?))
}

/// Returns the bytes that remain in `serializer`.
pub(super) fn encode_with(
    mut serializer: Serializer,
    state: &impl Serialize,
) -> io::Result<Vec<u8>> {
    let encoded = state.serialize(&mut serializer);
    encoded.map_err(|error| invalid(format!("cannot encode the state: {error}")))?;
    if serializer.nested_options == NestedOptions::Lost {
        return Err(invalid(
            "cannot encode the state: it contains `Some(Some(None))` or `Some(Some(()))`; use an \
             enum instead",
        ));
    }
    Ok(serializer.bytes)
}

/// Runs `work` on a thread whose stack fits the deepest state.
pub(super) fn spawn<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> io::Result<ScopedJoinHandle<'scope, T>> {
    // Without the box, the code that starts a thread would be compiled for each closure.
    let work: Box<dyn FnOnce() -> T + Send + 'scope> = Box::new(work);
    let thread = thread::Builder::new().name("kontiki-serde".to_owned());
    thread.stack_size(STACK_BYTES).spawn_scoped(scope, work)
}

/// Returns the result of a thread, or continues its panic.
pub(super) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}
