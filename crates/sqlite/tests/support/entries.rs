//! Applies entries to a state machine directly, without a node.

use std::io;

use kontiki::{
    Batch, Bytes, Command, EntryId, StateMachine as _,
    db::{Rules, TypedMachine as _},
};

use crate::app::Machine;

pub(crate) const SWITCH: &[u8] =
    b"\xc1\x01\0\0\0\0\xdb\xff\xff\xff\xff\x01\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0";

/// Applies the commands as one batch, and returns their responses as text.
pub(crate) fn apply(machine: &mut Machine, commands: &[&str]) -> io::Result<Vec<String>> {
    let encode = |sql: &&str| Machine::<2>::encode_command(&(*sql).to_owned()).unwrap().0;
    let encoded: Vec<_> = commands.iter().map(encode).collect();
    let ids = (1..).map(|index| EntryId::new(index, 1));
    let commands: Vec<_> = ids.zip(&encoded).map(|(id, data)| Command { id, data }).collect();
    let batch = Batch { commands: &commands, upto: commands.last().unwrap().id };
    let mut responses = Vec::new();
    machine.apply_batch(batch, &mut |it| responses.push(format!("{it:?}")))?;
    Ok(responses)
}

pub(crate) fn apply_raw(machine: &mut Machine, entry: &[u8]) -> io::Result<()> {
    let id = EntryId::new(100, 1);
    let commands = [Command { id, data: &Bytes::copy_from_slice(entry) }];
    machine.apply_batch(Batch { commands: &commands, upto: id }, &mut drop)
}

pub(crate) fn switch_to(machine: &mut Machine, rules: Rules) {
    let mut entry = SWITCH.to_vec();
    entry[SWITCH.len() - 12] = rules.to_string().parse().unwrap();
    apply_raw(machine, &entry).unwrap();
    assert_eq!(machine.status().rules, rules);
}
