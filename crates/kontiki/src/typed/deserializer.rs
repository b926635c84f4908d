//! Decodes the output of the [serializer](super::serializer), and notes the parts of the input that
//! the decoded type may have dropped.

use std::{fmt, marker::PhantomData, ops::Range, sync::mpsc::Receiver};

use kontiki_raft::Bytes;
use rmp::Marker;
use serde::{
    Deserialize,
    de::{
        self, DeserializeSeed, Visitor,
        value::{SeqDeserializer, UnitDeserializer},
    },
};

use super::{
    serializer::{Error, KEPT_BYTES},
    structure::{HEADER_BYTES_MAX, Header, Kind},
};

impl de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message)
    }
}

/// Why a value may be missing from the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The type has no field for it.
    Ignored,
    /// The type has read it without naming a type. serde does that to buffer tagged, untagged and
    /// flattened types, and does not report what it then drops from the buffer.
    Buffered,
}

enum Input<'de> {
    Slice(&'de [u8]),
    Stream(Box<Stream>),
}

struct Stream {
    chunks: Option<Receiver<Bytes>>,
    buffer: Vec<u8>,
    start: usize,
}

impl Stream {
    fn input<'de>(chunks: Option<Receiver<Bytes>>, buffer: Vec<u8>) -> Input<'de> {
        Input::Stream(Box::new(Self { chunks, buffer, start: 0 }))
    }

    /// Returns the unread input, with at least `wanted` bytes unless the input is shorter.
    fn fill(&mut self, wanted: usize) -> &[u8] {
        while self.buffer.len() - self.start < wanted
            && let Some(Ok(chunk)) = self.chunks.as_ref().map(Receiver::recv)
        {
            self.buffer.drain(..std::mem::take(&mut self.start));
            self.buffer.extend_from_slice(&chunk);
        }
        &self.buffer[self.start..]
    }

    fn take(&mut self, length: usize) -> Option<&[u8]> {
        self.fill(length).get(..length)?;
        self.start += length;
        Some(&self.buffer[self.start - length..self.start])
    }
}

/// The content of a string or a byte array.
enum Payload<'de, 'a> {
    Borrowed(&'de [u8]),
    Buffered(&'a [u8]),
}

impl Payload<'_, '_> {
    #[inline]
    fn get(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Buffered(bytes) => bytes,
        }
    }
}

/// The kind of container that the type expects.
#[derive(Clone, Copy, PartialEq)]
enum Expected {
    Nothing,
    Sequence,
    Map,
    Struct,
    Tuple,
}

pub(super) struct Deserializer<'de> {
    input: Input<'de>,
    position: usize,
    level: usize,
    levels_max: usize,
    /// The ranges of the input that may have been dropped, in order and disjoint.
    pub(super) doubts: Vec<(Range<usize>, Doubt)>,
    notes_doubts: bool,
    /// The position of a value to replace with one that types reject, to find out if it is read.
    pub(super) poison: Option<usize>,
    /// Whether [`SOME_NIL`](super::structure::SOME_NIL) was found.
    pub(super) has_nested_options: bool,
    /// Whether a struct has read the elements of an array as its fields.
    pub(super) has_positional_fields: bool,
    /// Whether the type has ignored a value. Unlike `doubts`, this is also set for a stream.
    pub(super) has_ignored: bool,
    /// Only commands may be [`COMPACT`](super::structure::COMPACT).
    pub(super) is_command: bool,
    is_compact: bool,
}

impl<'de> Deserializer<'de> {
    #[inline]
    pub(super) fn new(bytes: &'de [u8], levels_max: usize) -> Self {
        Self::of(Input::Slice(bytes), levels_max)
    }

    /// Checks that a stream can be decoded, in little memory. Every element of a large collection
    /// is decoded, but only the first ones are kept, so the result is incomplete.
    pub(super) fn verifying(chunks: Receiver<Bytes>, levels_max: usize) -> Self {
        Self::of(Stream::input(Some(chunks), Vec::new()), levels_max)
    }

    #[inline]
    fn of(input: Input<'de>, levels_max: usize) -> Self {
        Self {
            notes_doubts: matches!(input, Input::Slice(_)),
            input,
            position: 0,
            level: 0,
            levels_max,
            doubts: Vec::new(),
            poison: None,
            has_nested_options: false,
            has_positional_fields: false,
            has_ignored: false,
            is_command: false,
            is_compact: false,
        }
    }

    #[inline]
    fn take(&mut self, length: usize) -> Result<Payload<'de, '_>, Error> {
        let payload = match &mut self.input {
            Input::Slice(rest) => rest.split_off(..length).map(Payload::Borrowed),
            Input::Stream(stream) => stream.take(length).map(Payload::Buffered),
        };
        let payload = payload.ok_or_else(truncated)?;
        self.position += length;
        Ok(payload)
    }

    /// Reads a string from a slice in one step. Returns `None` in all other cases.
    #[inline]
    fn take_text(&mut self) -> Option<&'de str> {
        let (Input::Slice(rest), None) = (&mut self.input, self.poison) else { return None };
        let header = Header::parse(rest).filter(|header| header.kind == Kind::Text)?;
        let (bytes, after) = rest.get(header.size..)?.split_at_checked(header.length)?;
        let text = str::from_utf8(bytes).ok()?;
        self.position += rest.len() - after.len();
        *rest = after;
        Some(text)
    }

    #[inline]
    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.take(N)?.get().try_into().map_err(Error::new)
    }

    #[inline]
    fn peek(&mut self) -> Result<Header, Error> {
        let unread = match &mut self.input {
            Input::Slice(rest) => *rest,
            Input::Stream(stream) => stream.fill(HEADER_BYTES_MAX),
        };
        Header::parse(unread).ok_or_else(truncated)
    }

    #[inline]
    fn header(&mut self) -> Result<Header, Error> {
        let header = self.peek()?;
        self.take(header.size)?;
        self.has_nested_options |= header.marker == Marker::Reserved;
        Ok(header)
    }

    /// Skips a value without recursion.
    fn skip(&mut self) -> Result<(), Error> {
        let mut remaining = 1_u64;
        while 0 < remaining {
            let header = self.header()?;
            self.take(header.payload())?;
            remaining = (remaining - 1).saturating_add(header.children());
        }
        Ok(())
    }

    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        if self.level == self.levels_max {
            return Err(Error::too_deep(self.levels_max));
        }
        self.level += 1;
        let result = read(self);
        self.level -= 1;
        result
    }

    fn doubting<T>(&mut self, doubt: Doubt, read: impl FnOnce(&mut Self) -> T) -> T {
        let (start, is_noted) = (self.position, std::mem::take(&mut self.notes_doubts));
        let result = read(self);
        self.notes_doubts = is_noted;
        self.has_ignored |= doubt == Doubt::Ignored;
        self.doubts.extend(is_noted.then_some((start..self.position, doubt)));
        result
    }

    /// Reads an extension, and presents it as the pair of its type and bytes.
    fn extension(&mut self, length: usize) -> Result<Self, Error> {
        let mut buffer = vec![Marker::FixArray(2).to_u8(), Marker::I8.to_u8()];
        buffer.extend(self.fixed::<1>()?);
        rmp::encode::write_bin(&mut buffer, self.take(length - 1)?.get()).map_err(Error::new)?;
        Ok(Self::of(Stream::input(None, buffer), self.levels_max - self.level))
    }

    fn visit<V: Visitor<'de>>(&mut self, visitor: V, hint: Expected) -> Result<V::Value, Error> {
        if self.poison == Some(self.position) {
            return self.skip().and_then(|()| visitor.visit_newtype_struct(unit()));
        }
        let header = self.header()?;
        self.has_positional_fields |=
            hint == Expected::Struct && header.kind != Kind::Map && 0 < header.length;
        match header.kind {
            Kind::Array | Kind::Map => self.visit_container(visitor, header, hint),
            Kind::Text | Kind::Binary => self.visit_payload(visitor, header, hint),
            Kind::Extension => visitor.visit_newtype_struct(&mut self.extension(header.length)?),
            Kind::Scalar => self.visit_scalar(visitor, header.marker),
        }
    }

    fn visit_container<V: Visitor<'de>>(
        &mut self,
        visitor: V,
        header: Header,
        hint: Expected,
    ) -> Result<V::Value, Error> {
        self.nested(|deserializer| {
            let is_pruned = matches!(deserializer.input, Input::Stream(_))
                && matches!(hint, Expected::Sequence | Expected::Map);
            let mut elements = Elements {
                remaining: header.length,
                kept_until: if is_pruned { deserializer.position + KEPT_BYTES } else { usize::MAX },
                is_struct: hint == Expected::Struct,
                has_foreign_key: false,
                deserializer,
            };
            let value = match header.kind {
                Kind::Map => visitor.visit_map(&mut elements)?,
                _ => visitor.visit_seq(&mut elements)?,
            };
            match elements.remaining {
                0 => Ok(value),
                excess => Err(Error::new(format_args!("{excess} more elements than expected"))),
            }
        })
    }

    fn visit_payload<V: Visitor<'de>>(
        &mut self,
        visitor: V,
        header: Header,
        hint: Expected,
    ) -> Result<V::Value, Error> {
        let payload = self.take(header.length)?;
        if header.kind == Kind::Text {
            return match payload {
                Payload::Borrowed(bytes) => visitor.visit_borrowed_str(text(bytes)?),
                Payload::Buffered(bytes) => visitor.visit_str(text(bytes)?),
            };
        }
        match (payload, hint) {
            (Payload::Borrowed(bytes), Expected::Nothing) => visitor.visit_borrowed_bytes(bytes),
            (Payload::Buffered(bytes), Expected::Nothing) => visitor.visit_bytes(bytes),
            (payload, _) => {
                let bytes = SeqDeserializer::new(payload.get().iter().copied());
                de::Deserializer::deserialize_any(bytes, visitor)
            }
        }
    }

    fn visit_scalar<V: Visitor<'de>>(&mut self, to: V, marker: Marker) -> Result<V::Value, Error> {
        match marker {
            Marker::Reserved => to.visit_some(unit()),
            Marker::True | Marker::False => to.visit_bool(marker == Marker::True),
            Marker::FixPos(value) => to.visit_u8(value),
            Marker::FixNeg(value) => to.visit_i8(value),
            Marker::U8 => to.visit_u8(u8::from_be_bytes(self.fixed()?)),
            Marker::U16 => to.visit_u16(u16::from_be_bytes(self.fixed()?)),
            Marker::U32 => to.visit_u32(u32::from_be_bytes(self.fixed()?)),
            Marker::U64 => to.visit_u64(u64::from_be_bytes(self.fixed()?)),
            Marker::I8 => to.visit_i8(i8::from_be_bytes(self.fixed()?)),
            Marker::I16 => to.visit_i16(i16::from_be_bytes(self.fixed()?)),
            Marker::I32 => to.visit_i32(i32::from_be_bytes(self.fixed()?)),
            Marker::I64 => to.visit_i64(i64::from_be_bytes(self.fixed()?)),
            Marker::F32 => to.visit_f32(f32::from_be_bytes(self.fixed()?)),
            Marker::F64 => to.visit_f64(f64::from_be_bytes(self.fixed()?)),
            _ => to.visit_unit(),
        }
    }

    /// Reads the bytes of a 128-bit integer. Returns `None` for a field that used to be narrower.
    fn wide(&mut self) -> Result<Option<[u8; 16]>, Error> {
        let header = self.peek()?;
        if (header.kind, header.length) != (Kind::Binary, 16) || self.poison == Some(self.position)
        {
            return Ok(None);
        }
        self.header().and_then(|_| self.fixed()).map(Some)
    }
}

#[cold]
fn truncated() -> Error {
    Error::new("the value is truncated")
}

fn text(bytes: &[u8]) -> Result<&str, Error> {
    str::from_utf8(bytes).map_err(Error::new)
}

fn unit() -> UnitDeserializer<Error> {
    UnitDeserializer::new()
}

macro_rules! hints {
    ($($hint:ident: $($method:ident($($argument:ty),*))*;)*) => {$($(
        fn $method<V: Visitor<'de>>(self, $(_: $argument,)* visitor: V) -> Result<V::Value, Error> {
            self.visit(visitor, Expected::$hint)
        }
    )*)*};
}

impl<'de> de::Deserializer<'de> for &mut Deserializer<'de> {
    type Error = Error;

    hints! {
        Nothing: deserialize_bool() deserialize_char()
            deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64()
            deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64()
            deserialize_f32() deserialize_f64() deserialize_bytes() deserialize_byte_buf()
            deserialize_unit();
        Sequence: deserialize_seq();
        Map: deserialize_map();
        Struct: deserialize_struct(&'static str, &'static [&'static str]);
        Tuple: deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize);
    }

    #[inline]
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.take_text() {
            Some(text) => visitor.visit_borrowed_str(text),
            None => self.visit(visitor, Expected::Nothing),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.doubting(Doubt::Buffered, |it| it.visit(visitor, Expected::Nothing))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.doubting(Doubt::Ignored, Deserializer::skip)?;
        visitor.visit_unit()
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.wide()? {
            Some(bytes) => visitor.visit_i128(i128::from_be_bytes(bytes)),
            None => self.visit(visitor, Expected::Nothing),
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.wide()? {
            Some(bytes) => visitor.visit_u128(u128::from_be_bytes(bytes)),
            None => self.visit(visitor, Expected::Nothing),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.peek()?.marker {
            Marker::Null => self.skip().and_then(|()| visitor.visit_none()),
            Marker::Reserved => self.visit(visitor, Expected::Nothing),
            _ => self.nested(|it| visitor.visit_some(it)),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.peek()?.marker {
            Marker::FixArray(0) => self.skip().and_then(|()| visitor.visit_unit()),
            _ => self.visit(visitor, Expected::Nothing),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match name {
            super::structure::EXTENSION => self.visit(visitor, Expected::Nothing),
            super::structure::COMPACT => {
                let was_compact = std::mem::replace(&mut self.is_compact, self.is_command);
                let result = visitor.visit_newtype_struct(&mut *self);
                self.is_compact = was_compact;
                result
            }
            _ => self.nested(|it| visitor.visit_newtype_struct(it)),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let header = self.peek()?;
        let has_content =
            (header.kind, header.length) == (Kind::Map, 1) && self.poison != Some(self.position);
        if has_content {
            self.header()?;
        }
        self.nested(|deserializer| visitor.visit_enum(Variant { deserializer, has_content }))
    }

    fn is_human_readable(&self) -> bool {
        !self.is_compact
    }
}

/// The unread elements of an array, or entries of a map.
struct Elements<'a, 'de> {
    deserializer: &'a mut Deserializer<'de>,
    remaining: usize,
    /// Elements that start after this position are decoded and discarded.
    kept_until: usize,
    is_struct: bool,
    /// A struct has read a key that is not a name. serde takes a number for a field's position.
    has_foreign_key: bool,
}

impl<'de> de::SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        seed.deserialize(&mut *self.deserializer).map(Some)
    }

    fn next_element<T: Deserialize<'de>>(&mut self) -> Result<Option<T>, Error> {
        loop {
            let is_kept = self.deserializer.position <= self.kept_until;
            let element = self.next_element_seed(PhantomData)?;
            if is_kept || element.is_none() {
                return Ok(element);
            }
        }
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.has_foreign_key =
            self.is_struct && 0 < self.remaining && self.deserializer.peek()?.kind != Kind::Text;
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        match self.has_foreign_key {
            true => self.deserializer.doubting(Doubt::Ignored, |it| seed.deserialize(it)),
            false => seed.deserialize(&mut *self.deserializer),
        }
    }

    fn next_entry<K: Deserialize<'de>, V: Deserialize<'de>>(
        &mut self,
    ) -> Result<Option<(K, V)>, Error> {
        loop {
            let is_kept = self.deserializer.position <= self.kept_until;
            let entry = self.next_entry_seed(PhantomData, PhantomData)?;
            if is_kept || entry.is_none() {
                return Ok(entry);
            }
        }
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

/// A variant of an enum: its name, or a map from its name to its content.
struct Variant<'a, 'de> {
    deserializer: &'a mut Deserializer<'de>,
    has_content: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn content(self) -> Result<&'a mut Deserializer<'de>, Error> {
        let missing =
            || de::Error::invalid_type(de::Unexpected::UnitVariant, &"a variant with data");
        self.has_content.then_some(self.deserializer).ok_or_else(missing)
    }
}

impl<'de> de::EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self.deserializer)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        if self.has_content { <()>::deserialize(self.deserializer) } else { Ok(()) }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.content()?.visit(visitor, Expected::Tuple)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.content()?.visit(visitor, Expected::Struct)
    }
}
