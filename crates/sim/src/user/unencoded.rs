//! Applies commands as the generator returned them, without encoding them.
//!
//! All nodes decode a command in the same way, so comparing them cannot reveal a command that
//! changes in its encoding. Commands need not implement `PartialEq`, so their effects are compared.

use std::any::Any;

use kontiki::{Application, Typed, state::TypedResponse, unstable::context_of};

use super::{
    diff::{diff, shown},
    instance::{Value, guarded},
    sessions::Logged,
};
use crate::world::Checked;

/// A generated command before its encoding. Applying it consumes it.
pub(super) type Original = Option<Box<dyn Any>>;

/// A copy of an application's state that has only applied original commands.
pub(super) trait Unencoded {
    /// Applies the command of `entry`, and compares the result with that of `machine`, which has
    /// applied `encoded`. If `original` belongs to another release, `encoded` is decoded instead.
    fn apply(
        &mut self,
        entry: &Logged,
        encoded: &[u8],
        original: &mut Original,
        machine: &dyn Value,
        response: Option<Box<dyn Value>>,
    ) -> Checked;
}

const LOSSY: &str = "a command does not survive its encoding, so nodes apply another value";

impl<A> Unencoded for A
where
    A: Application + PartialEq + std::fmt::Debug,
    A::Response: PartialEq + std::fmt::Debug,
{
    fn apply(
        &mut self,
        entry: &Logged,
        encoded: &[u8],
        original: &mut Original,
        machine: &dyn Value,
        response: Option<Box<dyn Value>>,
    ) -> Checked {
        let machine: &Typed<A> = (machine as &dyn Any).downcast_ref().expect("the same release");
        let original = original.take_if(|it| it.is::<A::Command>());
        let original = original.and_then(|it| it.downcast().ok()).map(|it| *it);
        let Some(command) = original.or_else(|| Typed::<A>::decode(encoded)) else {
            // Of the library's entries, only the record of the initial state can replace the state.
            if *self == **machine {
                return Ok(());
            }
            return Err(format!(
                "the initial state differs from the one that the cluster has recorded\n  \
                 state (- this release, + recorded):{}",
                diff(self, machine)
            ));
        };
        let context = context_of(entry.id, machine.cluster_version(), encoded);
        let expected = guarded("apply", || Ok(Application::apply(self, command, &context)))?;
        if *self != **machine {
            let diff = diff(self, machine);
            return Err(format!(
                "{LOSSY}\n  {entry}\n  state (- as generated, + as decoded):{diff}"
            ));
        }
        let response = response.and_then(|it| (it as Box<dyn Any>).downcast().ok());
        let response = response.and_then(|it: Box<TypedResponse<A::Response>>| it.into_inner());
        let Some(found) = response.filter(|found| *found != expected) else { return Ok(()) };
        let (found, expected) = (shown(&found), shown(&expected));
        Err(format!("{LOSSY}\n  {entry}\n  response: {found}\n  expected: {expected}"))
    }
}
