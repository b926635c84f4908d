//! Inspects the structure of a MessagePack value, without recursion.

use std::{borrow::Cow, ops::Range};

use rmp::Marker;

pub(super) const NIL: u8 = 0xc0;

/// Encodes `Some(None)` and `Some(())`. MessagePack leaves this byte unused, so a release that does
/// not know it fails instead of decoding `None`.
pub(super) const SOME_NIL: u8 = 0xc1;

/// By convention, a newtype of this name is a MessagePack extension.
pub(super) const EXTENSION: &str = "_ExtStruct";

/// Within a newtype of this name, the format of commands is not human-readable. That lets a type
/// choose another form for the log than for JSON. `kontiki-sqlite` repeats the name.
pub(super) const COMPACT: &str = "_KontikiCompact";

pub(super) const HEADER_BYTES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Scalar,
    Text,
    Binary,
    Extension,
    Array,
    Map,
}

/// The marker and the length that start a value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) marker: Marker,
    pub(super) kind: Kind,
    /// Counts elements or entries for a container, and bytes otherwise.
    pub(super) length: usize,
    /// The size of the header itself.
    pub(super) size: usize,
}

/// What the first byte of a value determines.
#[derive(Clone, Copy)]
struct Layout {
    marker: Marker,
    kind: Kind,
    /// The size of the length field.
    field: u8,
    /// The length that is added to that field's value.
    base: u8,
}

static LAYOUTS: [Layout; 256] = {
    let mut layouts = [Layout::of(0); 256];
    let mut byte = u8::MAX;
    while 0 < byte {
        layouts[byte as usize] = Layout::of(byte);
        byte -= 1;
    }
    layouts
};

impl Layout {
    const fn of(byte: u8) -> Self {
        let marker = Marker::from_u8(byte);
        let (kind, field, base) = match marker {
            Marker::FixPos(_) | Marker::FixNeg(_) | Marker::True | Marker::False => {
                (Kind::Scalar, 0, 0)
            }
            Marker::Null | Marker::Reserved => (Kind::Scalar, 0, 0),
            Marker::U8 | Marker::I8 => (Kind::Scalar, 0, 1),
            Marker::U16 | Marker::I16 => (Kind::Scalar, 0, 2),
            Marker::U32 | Marker::I32 | Marker::F32 => (Kind::Scalar, 0, 4),
            Marker::U64 | Marker::I64 | Marker::F64 => (Kind::Scalar, 0, 8),
            Marker::FixExt1 => (Kind::Extension, 0, 2),
            Marker::FixExt2 => (Kind::Extension, 0, 3),
            Marker::FixExt4 => (Kind::Extension, 0, 5),
            Marker::FixExt8 => (Kind::Extension, 0, 9),
            Marker::FixExt16 => (Kind::Extension, 0, 17),
            Marker::Ext8 => (Kind::Extension, 1, 1),
            Marker::Ext16 => (Kind::Extension, 2, 1),
            Marker::Ext32 => (Kind::Extension, 4, 1),
            Marker::Bin8 => (Kind::Binary, 1, 0),
            Marker::Bin16 => (Kind::Binary, 2, 0),
            Marker::Bin32 => (Kind::Binary, 4, 0),
            Marker::FixStr(length) => (Kind::Text, 0, length),
            Marker::Str8 => (Kind::Text, 1, 0),
            Marker::Str16 => (Kind::Text, 2, 0),
            Marker::Str32 => (Kind::Text, 4, 0),
            Marker::FixArray(length) => (Kind::Array, 0, length),
            Marker::Array16 => (Kind::Array, 2, 0),
            Marker::Array32 => (Kind::Array, 4, 0),
            Marker::FixMap(length) => (Kind::Map, 0, length),
            Marker::Map16 => (Kind::Map, 2, 0),
            Marker::Map32 => (Kind::Map, 4, 0),
        };
        Self { marker, kind, field, base }
    }
}

impl Header {
    /// Returns `None` if `bytes` is too short.
    #[inline]
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let (first, rest) = bytes.split_first()?;
        let Layout { marker, kind, field, base } = LAYOUTS[usize::from(*first)];
        let length = match field {
            0 => 0,
            1 => usize::from(*rest.first()?),
            2 => u16::from_be_bytes(*rest.first_chunk()?).into(),
            _ => u32::from_be_bytes(*rest.first_chunk()?).try_into().ok()?,
        };
        Some(Self {
            marker,
            kind,
            length: length.checked_add(base.into())?,
            size: 1 + usize::from(field),
        })
    }

    /// The number of bytes that follow the header, excluding nested values.
    pub(super) fn payload(self) -> usize {
        if let Kind::Array | Kind::Map = self.kind { 0 } else { self.length }
    }

    /// The number of nested values. Keys and values count separately.
    pub(super) fn children(self) -> u64 {
        match self.kind {
            Kind::Array => self.length as u64,
            Kind::Map => self.length as u64 * 2,
            _ => 0,
        }
    }
}

/// A scalar, or the header of a container.
#[derive(Clone, Copy)]
pub(super) struct Token<'a> {
    header: Header,
    bytes: &'a [u8],
    pub(super) offset: usize,
    /// The number of enclosing containers.
    pub(super) depth: usize,
    place: Place,
}

#[derive(Clone, Copy, PartialEq)]
enum Place {
    Element,
    Key,
    Value,
}

impl Token<'_> {
    pub(super) fn is_nil(&self) -> bool {
        self.header.marker == Marker::Null
    }

    pub(super) fn is_text(&self) -> bool {
        self.header.kind == Kind::Text
    }

    fn is_container(&self) -> bool {
        matches!(self.header.kind, Kind::Array | Kind::Map)
    }

    /// Hashes a scalar, or the length of an array. The number of fields of a struct can change.
    pub(super) fn hash(&self) -> u64 {
        hash_bytes(if self.header.kind == Kind::Map { &[] } else { self.bytes })
    }

    /// Like [`hash`](Self::hash), but ignores the order of the bytes in a string that is not a key.
    /// It may be a hash map in another format, such as JSON.
    pub(super) fn content_hash(&self) -> u64 {
        if self.place == Place::Key || !matches!(self.header.kind, Kind::Text | Kind::Binary) {
            return self.hash();
        }
        self.bytes.iter().fold(0, |sum, byte| sum.wrapping_add(mix(1, (*byte).into())))
    }

    /// `ranges` must be in order and disjoint.
    pub(super) fn is_within(&self, ranges: &[Range<usize>]) -> bool {
        let next = ranges.get(ranges.partition_point(|range| range.end <= self.offset));
        next.is_some_and(|range| range.contains(&self.offset))
    }

    /// Formats a key.
    pub(super) fn name(&self) -> Cow<'_, str> {
        match rmp::decode::read_int::<i128, _>(&mut &*self.bytes) {
            Ok(number) => number.to_string().into(),
            Err(_) => String::from_utf8_lossy(&self.bytes[self.header.size..]),
        }
    }
}

/// FNV-1a. Unlike the standard library's hasher, it is the same in every build.
pub(super) fn hash_bytes(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Combines two hashes, with the finalizer of SplitMix64.
pub(super) fn mix(first: u64, second: u64) -> u64 {
    let mut hash = first.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(second);
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

/// Iterates over the first value in some bytes. It ends early if the value is truncated.
struct Tokens<'a> {
    bytes: &'a [u8],
    offset: usize,
    /// For each open container, its unread values and whether it is a map.
    open: Vec<(u64, bool)>,
}

impl<'a> Tokens<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0, open: vec![(1, false)] }
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        while self.open.pop_if(|(remaining, _)| *remaining == 0).is_some() {}
        let (offset, depth) = (self.offset, self.open.len().checked_sub(1)?);
        let header = Header::parse(&self.bytes[offset..])?;
        let bytes = self.bytes[offset..].get(..header.size.checked_add(header.payload())?)?;
        let (remaining, is_map) = &mut self.open[depth];
        let place = match (*is_map, remaining.is_multiple_of(2)) {
            (false, _) => Place::Element,
            (true, true) => Place::Key,
            (true, false) => Place::Value,
        };
        *remaining -= 1;
        self.offset += bytes.len();
        if 0 < header.children() {
            self.open.push((header.children(), header.kind == Kind::Map));
        }
        Some(Token { header, bytes, offset, depth, place })
    }
}

/// Returns the first value in `bytes` and its nesting depth, or `None` if it is truncated.
pub(super) fn first_value(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let mut tokens = Tokens::new(bytes);
    let depth = tokens.by_ref().map(|it| it.depth + usize::from(it.is_container())).max()?;
    tokens.open.is_empty().then_some((&bytes[..tokens.offset], depth))
}

/// Returns whether a value is nil, false, zero or empty, or a map of such values.
pub(super) fn is_empty(value: &[u8]) -> bool {
    Tokens::new(value).filter(|it| it.place != Place::Key).all(|it| match it.header.marker {
        Marker::Null | Marker::False | Marker::FixPos(0) => true,
        Marker::F32 | Marker::F64 => it.bytes[1..].iter().all(|byte| *byte == 0),
        _ => {
            it.header.kind == Kind::Map || (it.header.kind != Kind::Scalar && it.header.length == 0)
        }
    })
}

/// Hashes a value regardless of the order of elements, which is random in a hash map or set. The
/// result is stored in the log, so the algorithm must not change.
pub(super) fn digest(value: &[u8]) -> u64 {
    fold(Tokens::new(value), Token::hash, false)
}

/// Like [`digest`], but the order of array elements counts.
pub(super) fn ordered_digest(value: &[u8]) -> u64 {
    fold(Tokens::new(value), Token::hash, true)
}

/// Like [`digest`], but uses [`Token::content_hash`] and leaves out the map entries in `omitted`.
pub(super) fn content_digest(value: &[u8], omitted: &[Range<usize>]) -> u64 {
    fold(Tokens::new(value).filter(|it| !it.is_within(omitted)), Token::content_hash, false)
}

fn fold<'a>(
    tokens: impl Iterator<Item = Token<'a>>,
    hash: impl Fn(&Token<'a>) -> u64,
    is_ordered: bool,
) -> u64 {
    /// A value, with the sum of the elements so far and the hash of the latest key.
    struct Open(Place, u64, u64);

    let mut open = vec![Open(Place::Element, 0, 0)];
    let close = |open: &mut Vec<Open>, depth: usize| {
        while depth + 1 < open.len()
            && let Some(Open(place, sum, _)) = open.pop()
            && let Some(Open(_, parent, key)) = open.last_mut()
        {
            match place {
                Place::Key => *key = mix(0, sum),
                Place::Element if is_ordered => *parent = mix(*parent, sum),
                Place::Element | Place::Value => *parent = parent.wrapping_add(mix(*key, sum)),
            }
        }
    };
    for token in tokens {
        close(&mut open, token.depth);
        open.push(Open(token.place, hash(&token), 0));
    }
    close(&mut open, 0);
    open[0].1
}

/// An entry of a map with a scalar key.
pub(super) struct Field<'a> {
    pub(super) key: Token<'a>,
    pub(super) value: Token<'a>,
    /// A hash of the key and of the names that lead to it.
    pub(super) path: u64,
    /// Whether other fields can have the same path, because it leads through an array or a key that
    /// is not a name.
    pub(super) is_shared: bool,
    /// A hash of the first value in the field's map, which names the variant of a tagged enum.
    pub(super) tag: u64,
}

/// Iterates over the fields at all levels of a value, in the order of the encoding.
pub(super) fn fields(value: &[u8]) -> impl Iterator<Item = Field<'_>> {
    // The path of each open container, whether it is shared, and its tag.
    let (mut paths, mut key) = (vec![(0, false, None)], None);
    Tokens::new(value).filter_map(move |token| {
        paths.truncate(token.depth + 1);
        let (parent, is_shared, _) = paths[token.depth];
        let next_key = (token.place == Place::Key && !token.is_container()).then_some(token);
        let field = std::mem::replace(&mut key, next_key).map(|key| Field {
            key,
            value: token,
            path: mix(parent, key.hash()),
            is_shared,
            tag: *paths[token.depth].2.get_or_insert_with(|| token.hash()),
        });
        paths.push(match &field {
            Some(field) if field.key.is_text() => (field.path, is_shared, None),
            _ => (parent, 0 < token.depth, None),
        });
        field
    })
}
