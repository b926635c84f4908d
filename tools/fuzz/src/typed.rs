//! The commands and snapshots of typed applications.

use std::collections::BTreeMap;

use kontiki::{
    Application, Batch, Bytes, Command, Context, EntryId, SnapshotWriter as _, StateMachine as _,
    Typed, db::TypedMachine as _,
};
use serde::{Deserialize, Serialize};

use crate::Target;

/// Covers serde's data model, including recursion and nested options.
#[derive(Clone, Serialize, Deserialize)]
pub enum Value {
    Unit,
    Numbers(i8, u64, i128, f64, char),
    List(Vec<Value>),
    Map(BTreeMap<String, Value>),
    Fields {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        optional: Option<Option<Box<Value>>>,
        #[serde(alias = "earlier_name")]
        flag: bool,
    },
}

#[derive(Default, Serialize, Deserialize)]
pub struct Values(Vec<Value>);

impl Application for Values {
    type Command = Value;
    type Response = Value;

    fn apply(&mut self, value: Value, _: &Context) -> Value {
        self.0.push(value.clone());
        value
    }
}

pub fn example() -> Value {
    let numbers = Value::Numbers(-1, 1 << 40, -(1 << 100), 0.5, 'é');
    let fields = Value::Fields { optional: Some(Some(Box::new(numbers))), flag: true };
    Value::List(vec![Value::Unit, Value::Map(BTreeMap::from([("name".to_owned(), fields)]))])
}

pub fn target() -> Target {
    let (command, _) = Typed::<Values>::encode_command(&example()).unwrap();
    let mut snapshot = Vec::new();
    Typed::new(Values(vec![example()])).snapshot().unwrap().write_to(&mut snapshot).unwrap();
    Target::new(vec![command.into(), snapshot], |mut input| {
        let id = EntryId::new(1, 1);
        let data = Bytes::copy_from_slice(input);
        let mut machine = Typed::new(Values::default());
        _ = Typed::<Values>::validate(&data);
        let batch = Batch { commands: &[Command { id, data: &data }], upto: id };
        let is_command = machine.apply_batch(batch, &mut drop).is_ok();
        machine.restore(id, &mut input).is_ok() || is_command
    })
}
