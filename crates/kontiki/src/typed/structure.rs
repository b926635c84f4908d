//! Inspects the structure of a MessagePack value, without recursion.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use rmp::Marker;

/// An array or map whose elements are being read.
struct Container {
    /// Keys and values count separately.
    remaining: u64,
    is_map: bool,
    /// A hash of the field names that lead here.
    path: u64,
}

/// Returns the nesting depth, or `None` if the value is malformed.
pub(super) fn depth(value: &[u8]) -> Option<usize> {
    walk(value, |_, _| {})
}

/// Returns a field that has a value in `original` and is absent from `reencoded`. The order of
/// elements does not matter.
pub(super) fn lost_field(original: &[u8], reencoded: &[u8]) -> Option<String> {
    let (mut kept, mut lost) = (BTreeSet::new(), None);
    walk(reencoded, |path, _| kept.extend([path]));
    walk(original, |path, name| {
        if !kept.contains(&path) {
            lost.get_or_insert_with(|| String::from_utf8_lossy(name).into_owned());
        }
    });
    lost
}

/// Calls `on_field` with the path and name of each string key whose value is not nil. Returns the
/// nesting depth.
fn walk(mut rest: &[u8], mut on_field: impl FnMut(u64, &[u8])) -> Option<usize> {
    let mut open = vec![Container { remaining: 1, is_map: false, path: 0 }];
    let (mut depth, mut field) = (0, None);
    while let Some(container) = open.last_mut() {
        if container.remaining == 0 {
            open.pop();
            continue;
        }
        let is_key = container.is_map && container.remaining.is_multiple_of(2);
        container.remaining -= 1;
        let marker = Marker::from_u8(*rest.split_off_first()?);
        let mut path = container.path;
        if let Some(name) = field.take().filter(|_| marker != Marker::Null) {
            let mut hasher = DefaultHasher::new();
            (path, name).hash(&mut hasher);
            path = hasher.finish();
            on_field(path, name);
        }
        let (kind, length) = header(marker, &mut rest)?;
        if let Kind::Text | Kind::Scalar = kind {
            let bytes = rest.split_off(..usize::try_from(length).ok()?)?;
            field = Some(bytes).filter(|_| is_key && kind == Kind::Text);
        } else {
            let is_map = kind == Kind::Map;
            depth = depth.max(open.len());
            open.push(Container { remaining: length << u8::from(is_map), is_map, path });
        }
    }
    Some(depth)
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Scalar,
    Text,
    Array,
    Map,
}

/// Reads the length that follows `marker`. It counts elements for a container, and bytes otherwise.
fn header(marker: Marker, rest: &mut &[u8]) -> Option<(Kind, u64)> {
    let mut length = |bytes: usize| {
        Some(rest.split_off(..bytes)?.iter().fold(0, |length, byte| length << 8 | u64::from(*byte)))
    };
    Some(match marker {
        Marker::FixPos(_) | Marker::FixNeg(_) | Marker::Null | Marker::True | Marker::False => {
            (Kind::Scalar, 0)
        }
        Marker::U8 | Marker::I8 => (Kind::Scalar, 1),
        Marker::U16 | Marker::I16 | Marker::FixExt1 => (Kind::Scalar, 2),
        Marker::U32 | Marker::I32 | Marker::F32 => (Kind::Scalar, 4),
        Marker::U64 | Marker::I64 | Marker::F64 => (Kind::Scalar, 8),
        Marker::FixExt2 => (Kind::Scalar, 3),
        Marker::FixExt4 => (Kind::Scalar, 5),
        Marker::FixExt8 => (Kind::Scalar, 9),
        Marker::FixExt16 => (Kind::Scalar, 17),
        Marker::Bin8 => (Kind::Scalar, length(1)?),
        Marker::Bin16 => (Kind::Scalar, length(2)?),
        Marker::Bin32 => (Kind::Scalar, length(4)?),
        Marker::Ext8 => (Kind::Scalar, length(1)? + 1),
        Marker::Ext16 => (Kind::Scalar, length(2)? + 1),
        Marker::Ext32 => (Kind::Scalar, length(4)? + 1),
        Marker::FixStr(length) => (Kind::Text, length.into()),
        Marker::Str8 => (Kind::Text, length(1)?),
        Marker::Str16 => (Kind::Text, length(2)?),
        Marker::Str32 => (Kind::Text, length(4)?),
        Marker::FixArray(length) => (Kind::Array, length.into()),
        Marker::Array16 => (Kind::Array, length(2)?),
        Marker::Array32 => (Kind::Array, length(4)?),
        Marker::FixMap(length) => (Kind::Map, length.into()),
        Marker::Map16 => (Kind::Map, length(2)?),
        Marker::Map32 => (Kind::Map, length(4)?),
        Marker::Reserved => return None,
    })
}
