//! Erases the types of a user's state machine, so that two releases can run in one cluster.

use std::{
    any::Any,
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use kontiki::{
    Application, Batch, Bytes, Command, EntryId, Membership, NodeId, SnapshotWriter as _,
    StateMachine, Typed, with_causes,
};

use crate::{Draws, world::Checked};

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
}

/// A state machine. Its errors and panics become violations.
pub(super) trait Instance: Send {
    fn state(&self) -> &dyn Value;

    /// The state hash without the running sum, whose initial value is arbitrary.
    fn hash(&self) -> Option<(u32, u64)>;

    fn apply(&mut self, batch: Batch<'_>) -> Checked<Vec<Box<dyn Value>>>;

    fn snapshot(&mut self) -> Checked<Vec<u8>>;

    fn restore(&mut self, at: EntryId, snapshot: &[u8]) -> Checked;

    fn membership_changed(&mut self, at: EntryId, membership: &Membership);

    fn check_invariants(&self) -> Checked;

    /// Returns `None` if the cluster's version does not allow the generated command.
    fn generate(&self, rng: &mut Draws) -> Checked<Option<Bytes>>;

    fn version(&self) -> u32;

    /// Formats a command for reports.
    fn describe(&self, command: &Bytes) -> String;

    /// See `Typed::negotiate`.
    fn negotiate(&self, me: NodeId, queried_in: Option<u64>) -> Option<(Bytes, u64)>;
}

type Generator<S, C> = Box<dyn Fn(&S, &mut Draws) -> C + Send + Sync>;
type Invariant<S> = Box<dyn Fn(&S) -> bool + Send + Sync>;
type Negotiate<M> = fn(&M, NodeId, Option<u64>) -> Option<(Bytes, u64)>;
type Finish<S, C> = Box<dyn FnOnce(Hooks<S, C>) -> Arc<dyn Program> + Send + Sync>;

/// A release whose generator and invariants are still being set.
pub(super) struct Release<S, C> {
    pub(super) generate: Option<Generator<S, C>>,
    pub(super) invariants: Vec<(String, Invariant<S>)>,
    finish: Finish<S, C>,
}

struct Hooks<S, C> {
    generate: Generator<S, C>,
    invariants: Vec<(String, Invariant<S>)>,
}

impl<S, C> Release<S, C> {
    pub(super) fn into_program(self) -> Arc<dyn Program> {
        let generate = self.generate.expect("call `commands` to set a command generator");
        (self.finish)(Hooks { generate, invariants: self.invariants })
    }
}

/// Connects the hooks to state machine `M`.
struct Adapter<M, S, C> {
    initial: Box<dyn Fn() -> M + Send + Sync>,
    hooks: Hooks<S, C>,
    state: fn(&M) -> &S,
    /// Also returns the required version.
    encode: fn(&C) -> io::Result<(Bytes, u32)>,
    describe: fn(&Bytes) -> Option<String>,
    version: fn(&M) -> u32,
    negotiate: Negotiate<M>,
}

pub(super) fn typed<A>(initial: impl Fn() -> A + Send + Sync + 'static) -> Release<A, A::Command>
where
    A: Application + PartialEq + fmt::Debug,
    A::Response: PartialEq + fmt::Debug,
{
    let finish = |hooks| -> Arc<dyn Program> {
        Arc::new(Adapter {
            initial: Box::new(move || Typed::new(initial())),
            hooks,
            state: |machine| &**machine,
            encode: Typed::<A>::encode,
            describe: |entry| serde_json::to_string(&Typed::<A>::decode(entry)?).ok(),
            version: Typed::cluster_version,
            negotiate: Typed::negotiate,
        })
    };
    Release { generate: None, invariants: Vec::new(), finish: Box::new(finish) }
}

pub(super) fn untyped<S>(initial: impl Fn() -> S + Send + Sync + 'static) -> Release<S, Bytes>
where
    S: StateMachine + PartialEq + fmt::Debug,
    S::Response: PartialEq + fmt::Debug,
{
    let finish = |hooks| -> Arc<dyn Program> {
        Arc::new(Adapter {
            initial: Box::new(initial),
            hooks,
            state: |machine| machine,
            encode: |command: &Bytes| Ok((command.clone(), 1)),
            describe: |_| None,
            version: |_| 1,
            negotiate: |_, _, _| None,
        })
    };
    Release { generate: None, invariants: Vec::new(), finish: Box::new(finish) }
}

struct Adapted<M, S, C> {
    machine: M,
    adapter: Arc<Adapter<M, S, C>>,
}

impl<M, S: 'static, C: 'static> Program for Adapter<M, S, C>
where
    M: StateMachine + PartialEq + fmt::Debug,
    M::Response: PartialEq + fmt::Debug,
{
    fn create(self: Arc<Self>) -> Box<dyn Instance> {
        Box::new(Adapted { machine: (self.initial)(), adapter: self })
    }
}

impl<M, S, C> Instance for Adapted<M, S, C>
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

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.machine.membership_changed(at, membership);
    }

    fn check_invariants(&self) -> Checked {
        let state = (self.adapter.state)(&self.machine);
        for (name, holds) in &self.adapter.hooks.invariants {
            if !guarded(name, || Ok(holds(state)))? {
                return Err(format!("invariant \"{name}\" is violated"));
            }
        }
        Ok(())
    }

    fn generate(&self, rng: &mut Draws) -> Checked<Option<Bytes>> {
        let Adapter { hooks, state, encode, .. } = &*self.adapter;
        let generate = || encode(&(hooks.generate)(state(&self.machine), rng));
        let (command, version) = guarded("commands", generate)?;
        guarded("validate", || M::validate(&command))?;
        Ok((version <= self.version()).then_some(command))
    }

    fn describe(&self, command: &Bytes) -> String {
        (self.adapter.describe)(command).unwrap_or_else(|| super::machine::shown(command))
    }

    fn version(&self) -> u32 {
        (self.adapter.version)(&self.machine)
    }

    fn negotiate(&self, me: NodeId, queried_in: Option<u64>) -> Option<(Bytes, u64)> {
        (self.adapter.negotiate)(&self.machine, me, queried_in)
    }
}

/// Applies one command as its own batch.
pub(super) fn apply_one(
    instance: &mut dyn Instance,
    id: EntryId,
    data: &Bytes,
) -> Checked<Box<dyn Value>> {
    let mut responses = instance.apply(Batch { commands: &[Command { id, data }], upto: id })?;
    Ok(responses.pop().expect("the count of responses is checked"))
}

fn guarded<T>(what: &str, call: impl FnOnce() -> io::Result<T>) -> Checked<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(|error| format!("`{what}` failed: {}", with_causes(&error))),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref().copied()).unwrap_or("no message");
            Err(format!("`{what}` panicked: {text}"))
        }
    }
}
