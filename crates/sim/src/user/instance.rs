//! Erases the types of a user's state machine, so that two releases can run in one cluster.

use std::{
    any::{Any, type_name},
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use kontiki::{
    Application, Batch, Bytes, Disk, EntryId, Index, Membership, NodeId, SnapshotWriter as _,
    StateMachine, Typed,
    clock::Timestamp,
    db::{Database, Persistent, Protocol, Transactional, TypedMachine},
    session::SessionResponse,
    state::TypedResponse,
    unstable::poll_upgrade,
    with_causes,
};

use super::{
    database::{OnDatabase, Open, Perturbed},
    diff::{shown, truncated},
    unencoded::Unencoded,
};
use crate::{Draws, SimDisk, world::Checked};

/// The directory of a persistent state machine on its simulated disk. It cannot be created on a real
/// one, so a state machine that bypasses the disk fails instead of writing there.
const STATE_DIR: &str = "/dev/null/simulated-disk";

/// A value that can be compared with another of the same type.
pub(super) trait Value: Any + fmt::Debug + Send {
    fn equals(&self, other: &dyn Value) -> bool;
}

impl<T: Any + PartialEq + fmt::Debug + Send> Value for T {
    fn equals(&self, other: &dyn Value) -> bool {
        (other as &dyn Any).downcast_ref() == Some(self)
    }
}

/// One release of the user's program.
pub(super) trait Program: Send + Sync {
    fn create(self: Arc<Self>) -> Box<dyn Instance>;

    /// Returns `None` unless the state machine keeps its state on a simulated disk.
    fn open(self: Arc<Self>, disk: &SimDisk) -> Option<Checked<Box<dyn Instance>>>;

    /// Returns `None` if commands are bytes, which need no encoding.
    fn create_unencoded(&self) -> Option<Box<dyn Unencoded>>;

    /// Returns `None` if the release does not use client sessions.
    fn codec(&self) -> Option<Codec>;
}

/// Encodes a release's responses for the session table.
#[derive(Clone, Copy)]
pub(super) struct Codec {
    encode: fn(&dyn Value) -> Bytes,
    decode: fn(&Bytes) -> Option<Box<dyn Value>>,
}

impl Codec {
    pub(super) fn of<R: SessionResponse + Value>() -> Self {
        Self {
            encode: |it| R::to_bytes((it as &dyn Any).downcast_ref().expect("the same release")),
            decode: |bytes| Some(Box::new(R::from_bytes(bytes)?)),
        }
    }

    pub(super) fn encode(self, response: &dyn Value) -> Checked<Bytes> {
        guarded("to_bytes", || Ok((self.encode)(response)))
    }

    pub(super) fn decode(self, cached: &Bytes) -> Checked<Option<Box<dyn Value>>> {
        guarded("from_bytes", || Ok((self.decode)(cached)))
    }
}

/// A command from the user's generator.
pub(super) struct Generated {
    pub(super) encoded: Bytes,
    pub(super) original: Box<dyn Any>,
    /// Names the command in reports.
    pub(super) text: String,
}

/// A state machine. Its errors and panics become violations.
pub(super) trait Instance: Send {
    fn state(&self) -> &dyn Value;

    /// The state hash without the running sum, whose initial value is arbitrary.
    fn hash(&self) -> Option<(u32, u64)>;

    fn apply(&mut self, batch: Batch<'_>) -> Checked<Vec<Box<dyn Value>>>;

    fn snapshot(&mut self) -> Checked<Vec<u8>>;

    fn restore(&mut self, at: EntryId, snapshot: &[u8]) -> Checked;

    fn durable_applied(&self) -> Checked<Option<Index>>;

    fn membership_changed(&mut self, at: EntryId, membership: &Membership);

    fn check_invariants(&self) -> Checked;

    /// Returns `None` if the cluster's version does not allow the generated command.
    fn generate(&self, rng: &mut Draws) -> Checked<Option<Generated>>;

    fn version(&self) -> u32;

    /// See `VersionTracker::negotiate`.
    fn negotiate(
        &self,
        me: NodeId,
        now: Timestamp,
        queried_in: Option<u64>,
    ) -> Option<(Bytes, u64)>;
}

type Generator<S, C> = Box<dyn Fn(&S, &mut Draws) -> C + Send + Sync>;
type Invariant<S> = Box<dyn Fn(&S) -> bool + Send + Sync>;
type OpenOnDisk<M> = Arc<dyn Fn(&SimDisk) -> Checked<M> + Send + Sync>;
type Negotiate<M> = fn(&M, NodeId, Timestamp, Option<u64>) -> Option<(Bytes, u64)>;
type Finish<S, C> = Box<dyn FnOnce(Hooks<S, C>) -> Arc<dyn Program> + Send + Sync>;

/// A release whose generator and invariants are still being set.
pub(super) struct Release<S: ?Sized, C> {
    pub(super) generate: Option<Generator<S, C>>,
    pub(super) invariants: Vec<(String, Invariant<S>)>,
    pub(super) codec: Option<Codec>,
    finish: Finish<S, C>,
}

struct Hooks<S: ?Sized, C> {
    generate: Generator<S, C>,
    invariants: Vec<(String, Invariant<S>)>,
    codec: Option<Codec>,
}

impl<S: ?Sized, C> Release<S, C> {
    pub(super) fn into_program(self) -> Arc<dyn Program> {
        let Self { generate, invariants, codec, finish } = self;
        let generate = generate.expect("call `commands` to set a command generator");
        finish(Hooks { generate, invariants, codec })
    }
}

/// Connects the hooks to state machine `M`.
struct Adapter<M, S: ?Sized, C> {
    initial: Box<dyn Fn() -> M + Send + Sync>,
    open: Option<OpenOnDisk<M>>,
    unencoded: Box<dyn Fn() -> Option<Box<dyn Unencoded>> + Send + Sync>,
    hooks: Hooks<S, C>,
    /// `None` if a database did not open, which its first batch reports.
    state: fn(&M) -> Option<&S>,
    /// Also returns the required version.
    encode: fn(&C) -> io::Result<(Bytes, u32)>,
    describe: fn(&C) -> String,
    version: fn(&M) -> u32,
    admits: fn(&M, u32) -> bool,
    stamp: fn(&M, Bytes, &mut Draws) -> Bytes,
    negotiate: Negotiate<M>,
}

pub(super) fn typed<A>(initial: impl Fn() -> A + Send + Sync + 'static) -> Release<A, A::Command>
where
    A: Application + PartialEq + fmt::Debug,
    A::Response: PartialEq + fmt::Debug,
{
    let finish = |hooks| -> Arc<dyn Program> {
        let initial = Arc::new(initial);
        let unencoded = Arc::clone(&initial);
        Arc::new(Adapter {
            initial: Box::new(move || Typed::new(initial())),
            open: None,
            unencoded: Box::new(move || Some(Box::new(unencoded()))),
            hooks,
            state: |machine| Some(&**machine),
            encode: Typed::<A>::encode_command,
            describe: describe_typed::<Typed<A>>,
            version: Typed::cluster_version,
            admits: |machine, version| machine.versions().admits(version),
            stamp,
            negotiate: |machine, me, _, queried_in| machine.versions().negotiate(me, queried_in),
        })
    };
    let (codec, finish) = (Some(Codec::of::<TypedResponse<A::Response>>()), Box::new(finish));
    Release { generate: None, invariants: Vec::new(), codec, finish }
}

/// Commands need not implement `Debug`. JSON cannot represent all of them, such as maps with tuple
/// keys, but their encoding contains the names of variants and fields.
fn describe_typed<M: TypedMachine>(command: &CommandOf<M>) -> String {
    let text = serde_json::to_string(command).map(truncated).ok();
    let text = text.or_else(|| Some(shown(&M::encode_command(command).ok()?.0)));
    text.unwrap_or_else(|| type_name::<CommandOf<M>>().to_owned())
}

/// Gives a command any time of one day, as nodes with wrong clocks would.
fn stamp<M: TypedMachine>(machine: &M, command: Bytes, rng: &mut Draws) -> Bytes {
    // A draw would change the runs of other applications.
    if M::Protocol::TIME_AND_RANDOMNESS_SINCE.is_none() {
        return command;
    }
    let time = UNIX_EPOCH + Duration::from_millis(1_800_000_000_000 + rng.below(86_400_000));
    let seed = std::array::from_fn(|_| rng.below(256).to_le_bytes()[0]);
    machine.versions().stamp::<M::Protocol>(command, time, seed)
}

type CommandOf<M> = <<M as TypedMachine>::Protocol as Protocol>::Command;

pub(super) fn on_database<A, D>(
    application: fn() -> A,
    open: Open<D>,
) -> Release<D::Reader, A::Command>
where
    A: Transactional<D, Response: PartialEq + fmt::Debug>,
    D: Database,
{
    let finish = move |hooks| -> Arc<dyn Program> {
        let perturbed = Arc::clone(&open);
        Arc::new(Adapter {
            initial: Box::new(move || OnDatabase::new(application, Arc::clone(&open))),
            open: None,
            unencoded: Box::new(move || {
                Some(Box::new(Perturbed::new(application, Arc::clone(&perturbed))))
            }),
            hooks,
            state: OnDatabase::reader,
            encode: Persistent::<A, D>::encode_command,
            describe: describe_typed::<Persistent<A, D>>,
            version: |it| it.machine().map_or(1, Persistent::cluster_version),
            admits: |it, version| it.machine().is_some_and(|it| it.versions().admits(version)),
            stamp: |node, command, rng| match node.machine() {
                Some(machine) => stamp(machine, command, rng),
                None => command,
            },
            negotiate: |node, me, now, queried_in| {
                poll_upgrade(node.machine()?, me, now, queried_in)
            },
        })
    };
    let (codec, finish) = (Some(Codec::of::<TypedResponse<A::Response>>()), Box::new(finish));
    Release { generate: None, invariants: Vec::new(), codec, finish }
}

pub(super) fn persistent<S>(
    open: impl Fn(Arc<dyn Disk>, &Path) -> io::Result<S> + Send + Sync + 'static,
) -> Release<S, Bytes>
where
    S: StateMachine + PartialEq + fmt::Debug,
    S::Response: PartialEq + fmt::Debug,
{
    let open: OpenOnDisk<S> = Arc::new(move |disk| {
        disk.make_dirs(Path::new(STATE_DIR));
        guarded("open", || open(Arc::new(disk.clone()), Path::new(STATE_DIR)))
    });
    let on_empty_disk = Arc::clone(&open);
    let initial = move || on_empty_disk(&SimDisk::new()).unwrap_or_else(|why| panic!("{why}"));
    untyped(initial, Some(open))
}

pub(super) fn untyped<S>(
    initial: impl Fn() -> S + Send + Sync + 'static,
    open: Option<OpenOnDisk<S>>,
) -> Release<S, Bytes>
where
    S: StateMachine + PartialEq + fmt::Debug,
    S::Response: PartialEq + fmt::Debug,
{
    let finish = |hooks| -> Arc<dyn Program> {
        Arc::new(Adapter {
            initial: Box::new(initial),
            open,
            unencoded: Box::new(|| None),
            hooks,
            state: |machine| Some(machine),
            encode: |command: &Bytes| Ok((command.clone(), 1)),
            describe: shown,
            version: |_| 1,
            admits: |_, _| true,
            stamp: |_, command, _| command,
            negotiate: |_, _, _, _| None,
        })
    };
    let (codec, finish) = (None, Box::new(finish));
    Release { generate: None, invariants: Vec::new(), codec, finish }
}

struct Adapted<M, S: ?Sized, C> {
    machine: M,
    adapter: Arc<Adapter<M, S, C>>,
}

impl<M, S: ?Sized + 'static, C: 'static> Program for Adapter<M, S, C>
where
    M: StateMachine + PartialEq + fmt::Debug,
    M::Response: PartialEq + fmt::Debug,
{
    fn create(self: Arc<Self>) -> Box<dyn Instance> {
        Box::new(Adapted { machine: (self.initial)(), adapter: self })
    }

    fn open(self: Arc<Self>, disk: &SimDisk) -> Option<Checked<Box<dyn Instance>>> {
        let opened = self.open.as_ref()?(disk);
        Some(opened.map(|machine| Box::new(Adapted { machine, adapter: self }) as _))
    }

    fn create_unencoded(&self) -> Option<Box<dyn Unencoded>> {
        (self.unencoded)()
    }

    fn codec(&self) -> Option<Codec> {
        self.hooks.codec
    }
}

impl<M, S: ?Sized, C: 'static> Instance for Adapted<M, S, C>
where
    M: StateMachine + PartialEq + fmt::Debug,
    M::Response: PartialEq + fmt::Debug,
{
    fn state(&self) -> &dyn Value {
        &self.machine
    }

    fn hash(&self) -> Option<(u32, u64)> {
        self.machine.state_hash().map(|hash| (hash.scheme, hash.state))
    }

    fn apply(&mut self, batch: Batch<'_>) -> Checked<Vec<Box<dyn Value>>> {
        let mut responses: Vec<Box<dyn Value>> = Vec::new();
        guarded("apply", || {
            self.machine.apply_batch(batch, &mut |it| responses.push(Box::new(it)))
        })?;
        if responses.len() != batch.commands.len() {
            return Err("`apply_batch` did not return one response per command".to_owned());
        }
        Ok(responses)
    }

    fn snapshot(&mut self) -> Checked<Vec<u8>> {
        let mut bytes = Vec::new();
        guarded("snapshot", || self.machine.snapshot()?.write_to(&mut bytes))?;
        Ok(bytes)
    }

    fn restore(&mut self, at: EntryId, mut snapshot: &[u8]) -> Checked {
        guarded("restore", || self.machine.restore(at, &mut snapshot))
    }

    fn durable_applied(&self) -> Checked<Option<Index>> {
        guarded("durable_applied", || Ok(self.machine.durable_applied()))
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.machine.membership_changed(at, membership);
    }

    fn check_invariants(&self) -> Checked {
        let Some(state) = (self.adapter.state)(&self.machine) else { return Ok(()) };
        for (name, holds) in &self.adapter.hooks.invariants {
            if !guarded(name, || Ok(holds(state)))? {
                return Err(format!("invariant \"{name}\" is violated"));
            }
        }
        Ok(())
    }

    fn generate(&self, rng: &mut Draws) -> Checked<Option<Generated>> {
        let Adapter { hooks, state, encode, describe, admits, stamp, .. } = &*self.adapter;
        let Some(state) = state(&self.machine) else { return Ok(None) };
        let command = guarded("commands", || Ok((hooks.generate)(state, rng)))?;
        let text = guarded("serialize", || Ok(describe(&command)))?;
        let admit = || Ok(encode(&command).and_then(|it| M::validate(&it.0).map(|()| it)));
        let (encoded, version) = guarded("validate", admit)?.map_err(|error| {
            format!("a command is rejected\n  command: {text}\n  cause: {}", with_causes(&error))
        })?;
        let encoded = stamp(&self.machine, encoded, rng);
        let generated = Generated { encoded, original: Box::new(command), text };
        Ok(admits(&self.machine, version).then_some(generated))
    }

    fn version(&self) -> u32 {
        (self.adapter.version)(&self.machine)
    }

    fn negotiate(
        &self,
        me: NodeId,
        now: Timestamp,
        queried_in: Option<u64>,
    ) -> Option<(Bytes, u64)> {
        (self.adapter.negotiate)(&self.machine, me, now, queried_in)
    }
}

/// Turns an error or a panic of the user's function `what` into a violation.
pub(super) fn guarded<T>(what: &str, call: impl FnOnce() -> io::Result<T>) -> Checked<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(|error| format!("`{what}` failed: {}", with_causes(&error))),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref().copied()).unwrap_or("no message");
            Err(format!("`{what}` panicked: {text}"))
        }
    }
}
