//! Decodes a value, and rejects it if the type drops some of its data.
//!
//! serde skips unknown fields silently. The deserializer notes what may have been skipped. A noted
//! field counts as dropped if it is missing when the result is encoded again, and if the type does
//! not read it under another name.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    deserializer::{Deserializer, Doubt},
    encoding::invalid,
    serializer::Serializer,
    structure::{self, Field, fields, mix},
};

/// The unknown fields that may be dropped. A field that is nil holds no data, and always may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tolerance {
    /// None, by the rules for commands. The log keeps those, so the rules must never get stricter.
    Command,
    Nothing,
    /// Empty [additions](Self::Additions).
    EmptyAdditions,
    /// Fields that a newer release has added. The type must not lack a field at the same depth,
    /// because that could be the same field under another name.
    Additions,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) tolerance: Tolerance,
    /// The names of the fields whose removal the application has declared.
    pub(super) removed: &'static [&'static str],
    pub(super) levels_max: usize,
}

#[inline]
pub(super) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8], rules: Rules) -> io::Result<T> {
    let mut deserializer = Deserializer::new(bytes, rules.levels_max);
    let is_command = rules.tolerance == Tolerance::Command;
    deserializer.is_command = is_command;
    let value = T::deserialize(&mut deserializer)?;
    if deserializer.has_nested_options && is_command {
        return Err(invalid("the command is malformed"));
    }
    let is_positional = deserializer.has_positional_fields && !is_command;
    if deserializer.doubts.is_empty() && !is_positional {
        return Ok(value);
    }
    check_doubts(value, bytes, &deserializer, rules)
}

/// Returns `value` unless decoding it from `bytes` has dropped a field.
#[cold]
fn check_doubts<T: Serialize + DeserializeOwned>(
    value: T,
    bytes: &[u8],
    deserializer: &Deserializer<'_>,
    rules: Rules,
) -> io::Result<T> {
    let is_positional = deserializer.has_positional_fields && rules.tolerance != Tolerance::Command;
    if deserializer.is_command {
        // The comparison below uses the form that earlier releases wrote, which has no compact parts.
        let mut serializer = Serializer::for_command(Vec::new(), rules.levels_max);
        if value.serialize(&mut serializer).is_ok() && serializer.bytes == bytes {
            return Ok(value);
        }
    }
    let encode = |value: &T| {
        let mut serializer = Serializer::new(Vec::new(), rules.levels_max);
        value.serialize(&mut serializer).map(|()| serializer.bytes)
    };
    let reencoded = encode(&value)?;
    if is_positional && structure::digest(&reencoded) != structure::digest(bytes) {
        return Err(invalid("a sequence would be read as the fields of a struct"));
    }
    if rules.tolerance == Tolerance::Nothing
        && let Some(key) = unmatched_map(bytes, &reencoded, &deserializer.doubts, rules)
    {
        return Err(invalid(format!("unknown field `{key}`")));
    }
    // A type reads a field if another value in its place causes an error or a different result.
    let is_read = |offset| {
        let mut deserializer = Deserializer::new(bytes, rules.levels_max);
        deserializer.is_command = rules.tolerance == Tolerance::Command;
        deserializer.poison = Some(offset);
        let result = T::deserialize(&mut deserializer).and_then(|value| encode(&value));
        !result.is_ok_and(|it| structure::digest(&it) == structure::digest(&reencoded))
    };
    let comparison = Comparison { original: bytes, reencoded: &reencoded, rules };
    match comparison.first_dropped(&deserializer.doubts, &is_read) {
        Some(name) => Err(invalid(format!("unknown field `{name}`"))),
        None => Ok(value),
    }
}

/// Returns a key of a top-level map that has no key in common with the type. It is probably a
/// collection, whose keys are data even if the values are nil.
fn unmatched_map(
    original: &[u8],
    reencoded: &[u8],
    doubts: &[(Range<usize>, Doubt)],
    rules: Rules,
) -> Option<String> {
    let top_level = |of| fields(of).filter(|it| it.key.depth == 1);
    let kept: BTreeSet<u64> = top_level(reencoded).map(|it| it.path).collect();
    let is_unmatched = |field: &Field<'_>| {
        let doubt = doubts.binary_search_by_key(&field.value.offset, |(range, _)| range.start);
        doubt.is_ok_and(|at| doubts[at].1 == Doubt::Ignored)
            && !kept.contains(&field.path)
            && !rules.removed.contains(&&*field.key.name())
    };
    let first = top_level(original).next()?;
    top_level(original).all(|it| is_unmatched(&it)).then(|| first.key.name().into_owned())
}

/// The number of variants of a tagged enum for which one field is checked separately.
const VARIANTS_MAX: usize = 64;

struct Comparison<'a> {
    original: &'a [u8],
    reencoded: &'a [u8],
    rules: Rules,
}

impl Comparison<'_> {
    fn first_dropped(
        &self,
        doubts: &[(Range<usize>, Doubt)],
        is_read: &dyn Fn(usize) -> bool,
    ) -> Option<String> {
        if self.original == self.reencoded {
            return None;
        }
        let is_command = self.rules.tolerance == Tolerance::Command;
        let kept = fields(self.reencoded).filter(|it| !it.value.is_nil());
        let mut kept: Vec<u64> =
            kept.flat_map(|it| [it.path, path_and_value(&it), name_and_depth(&it)]).collect();
        kept.sort_unstable();
        let is_kept = |hash| kept.binary_search(&hash).is_ok();
        // By path, how many values the original has in excess of the result.
        let mut excess = BTreeMap::<u64, i64>::new();
        for field in fields(self.original).filter(|it| it.is_shared && !it.value.is_nil()) {
            *excess.entry(field.path).or_default() += 1;
        }
        let mut written = Vec::new();
        for field in fields(self.reencoded) {
            excess.entry(field.path).and_modify(|count| *count -= 1);
            written.extend(field.value.is_nil().then_some(field.path));
        }
        written.sort_unstable();
        // Each check decodes or scans the whole value, so the results are cached.
        let (mut read, mut gained) = (BTreeMap::<u64, BTreeMap<_, _>>::new(), BTreeMap::new());
        let (mut skipped_until, mut renamed_until) = (0, 0);
        for field in fields(self.original) {
            let offset = field.value.offset;
            if offset < skipped_until || field.value.is_nil() || is_command && !field.key.is_text()
            {
                continue;
            }
            // An alias changes the paths of all fields below it.
            let is_renamed = offset < renamed_until;
            let is_missing = !is_kept(if is_renamed { name_and_depth(&field) } else { field.path });
            let is_changed = !is_command && !is_renamed && !is_kept(path_and_value(&field));
            let is_rarer = !is_command && !is_renamed && excess.get(&field.path) > Some(&0);
            let doubt = doubts.get(doubts.partition_point(|(range, _)| range.end <= offset));
            let is_dropped = match doubt.filter(|(range, _)| range.contains(&offset)) {
                Some((range, Doubt::Ignored)) => {
                    // The type has declared `skip_deserializing` if it still writes the field.
                    let is_written = !is_command && written.binary_search(&field.path).is_ok();
                    range.start == offset && (is_missing && !is_written || is_rarer)
                }
                Some((_, Doubt::Buffered))
                    if is_missing || is_rarer || is_changed && field.is_shared =>
                {
                    let variants = read.entry(name_and_depth(&field)).or_default();
                    let is_separate = !is_command
                        && (variants.len() < VARIANTS_MAX
                            || variants.contains_key(&Some(field.tag)));
                    !*variants
                        .entry(is_separate.then_some(field.tag))
                        .or_insert_with(|| is_read(offset))
                }
                Some((_, Doubt::Buffered)) | None => false,
            };
            if !is_dropped && (is_renamed || !is_missing) {
                continue;
            }
            let (value, _) = structure::first_value(&self.original[offset..])?;
            if !is_dropped {
                renamed_until = offset + value.len();
            } else if self.is_tolerated(&field, value, &mut gained) {
                skipped_until = offset + value.len();
            } else {
                return Some(field.key.name().into_owned());
            }
        }
        None
    }

    /// `gained` caches, by depth, whether the type has a field that the original lacks.
    fn is_tolerated(
        &self,
        field: &Field<'_>,
        value: &[u8],
        gained: &mut BTreeMap<usize, bool>,
    ) -> bool {
        let may_be_addition = match self.rules.tolerance {
            Tolerance::Command | Tolerance::Nothing => false,
            Tolerance::EmptyAdditions => structure::is_empty(value),
            Tolerance::Additions => true,
        };
        let depth = field.key.depth;
        let names = |of| fields(of).filter(|it| it.key.depth == depth).map(|it| it.key.hash());
        let has_gained = || {
            let known: BTreeSet<u64> = names(self.original).collect();
            names(self.reencoded).any(|name| !known.contains(&name))
        };
        self.rules.removed.contains(&&*field.key.name())
            || may_be_addition && !*gained.entry(depth).or_insert_with(has_gained)
    }
}

fn path_and_value(field: &Field<'_>) -> u64 {
    mix(field.path, field.value.hash())
}

fn name_and_depth(field: &Field<'_>) -> u64 {
    mix(field.key.hash(), field.key.depth as u64)
}
