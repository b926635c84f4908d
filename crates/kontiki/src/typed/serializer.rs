//! Encodes serde values as MessagePack, with the names of fields and variants.
//!
//! The output equals that of `rmp_serde`, which earlier releases used, except for [`SOME_NIL`].
//! Unlike `rmp_serde`, this serializer limits its recursion.

use std::{fmt, io, sync::mpsc::SyncSender};

use kontiki_raft::Bytes;
use rmp::encode;
use serde::{Serialize, ser};

use super::{
    shapes::Shapes,
    structure::{COMPACT, EXTENSION, NIL, SOME_NIL},
};

/// The size at which a streamed encoding is passed on.
const CHUNK_BYTES: usize = 256 << 10;

/// How much of each collection the verification of a background snapshot keeps in memory.
pub(super) const KEPT_BYTES: usize = 64 << 10;

/// The error of the serializer and the deserializer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Error(Box<str>);

impl Error {
    #[cold]
    pub(super) fn new(message: impl fmt::Display) -> Self {
        Self(message.to_string().into())
    }

    pub(super) fn too_deep(levels_max: usize) -> Self {
        Self::new(format_args!("the value is nested more than {levels_max} levels deep"))
    }
}

impl ser::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The options in a value that plain MessagePack would decode as `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NestedOptions {
    Absent,
    /// `Some(None)` or `Some(())`, which [`SOME_NIL`] preserves.
    Preserved,
    /// One of those inside another `Some`. The encoding is not faithful.
    Lost,
}

pub(super) struct Serializer {
    pub(super) bytes: Vec<u8>,
    pub(super) nested_options: NestedOptions,
    /// Whether a struct may have omitted a field, which decoding then sets to its default.
    pub(super) may_have_omitted: bool,
    /// Set if the output is a [sample](Self::sampling).
    shapes: Option<Box<Shapes>>,
    /// Receives the encoding in chunks. The last one remains in `bytes`.
    chunks: Option<SyncSender<Bytes>>,
    sent: usize,
    /// The number of open values whose header is not known yet, which must stay in `bytes`.
    pinned: usize,
    level: usize,
    pub(super) deepest_level: usize,
    levels_max: usize,
    /// Only commands may be [`COMPACT`], because the size of a response must not change.
    pub(super) is_command: bool,
    is_compact: bool,
}

impl Serializer {
    /// Appends to `bytes`. Each container, option and newtype counts as a level.
    #[inline]
    pub(super) fn new(bytes: Vec<u8>, levels_max: usize) -> Self {
        Self {
            bytes,
            nested_options: NestedOptions::Absent,
            may_have_omitted: false,
            shapes: None,
            chunks: None,
            sent: 0,
            pinned: 0,
            level: 0,
            deepest_level: 0,
            levels_max,
            is_command: false,
            is_compact: false,
        }
    }

    #[inline]
    pub(super) fn for_command(bytes: Vec<u8>, levels_max: usize) -> Self {
        Self { is_command: true, ..Self::new(bytes, levels_max) }
    }

    /// Writes only the start of each large collection, and its later elements that have a new
    /// [shape](super::shapes).
    pub(super) fn sampling(levels_max: usize) -> Self {
        Self { shapes: Some(Box::default()), ..Self::new(Vec::new(), levels_max) }
    }

    pub(super) fn streaming_to(self, chunks: SyncSender<Bytes>) -> Self {
        Self { chunks: Some(chunks), ..self }
    }

    fn nested<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.enter()?;
        let start = self.bytes.len();
        if let Some(shapes) = &mut self.shapes {
            shapes.begin_value(std::any::type_name::<T>());
        }
        let result = value.serialize(&mut *self);
        if let Some(shapes) = &mut self.shapes {
            shapes.end_value(&self.bytes[start..]);
        }
        self.level -= 1;
        result
    }

    /// Records the name of the struct or variant that is being written.
    #[inline]
    fn named(&mut self, name: &str) -> &mut Self {
        if let Some(shapes) = &mut self.shapes {
            shapes.on_variant(name);
        }
        self
    }

    #[inline]
    fn enter(&mut self) -> Result<(), Error> {
        if self.level == self.levels_max {
            return Err(Error::too_deep(self.levels_max));
        }
        if CHUNK_BYTES <= self.bytes.len() {
            self.maybe_send_chunk()?;
        }
        self.level += 1;
        self.deepest_level = self.deepest_level.max(self.level);
        Ok(())
    }

    fn maybe_send_chunk(&mut self) -> Result<(), Error> {
        if self.pinned == 0
            && let Some(chunks) = &self.chunks
        {
            self.sent += self.bytes.len();
            chunks.send(Bytes::copy_from_slice(&self.bytes)).map_err(Error::new)?;
            self.bytes.clear();
        }
        Ok(())
    }

    /// Marks the content of a `Some` that began at position `start`, if it looks like `None`.
    fn mark_some(&mut self, start: usize) {
        if self.sent + self.bytes.len() == start + 1
            && let Some(byte @ &mut (NIL | SOME_NIL)) = self.bytes.last_mut()
        {
            let found = if *byte == NIL { NestedOptions::Preserved } else { NestedOptions::Lost };
            (*byte, self.nested_options) = (SOME_NIL, self.nested_options.max(found));
        }
    }

    /// Replaces the pair of a type and bytes at `start` with a MessagePack extension.
    fn convert_extension(&mut self, start: usize) -> Result<(), Error> {
        let pair = self.bytes.split_off(start);
        let mut rest = pair.get(1..).unwrap_or_default();
        let kind = rmp::decode::read_int(&mut rest).map_err(Error::new)?;
        let length = rmp::decode::read_bin_len(&mut rest).map_err(Error::new)?;
        written(encode::write_ext_meta(&mut self.bytes, length, kind))?;
        self.bytes.extend_from_slice(rest);
        Ok(())
    }

    fn variant(&mut self, name: &str) -> Result<&mut Self, Error> {
        write_header(&mut self.bytes, true, 1)?;
        written(encode::write_str(&mut self.bytes, name))?;
        Ok(self.named(name))
    }

    #[inline]
    fn open(&mut self, is_map: bool, length: Option<usize>) -> Result<Container<'_>, Error> {
        match length {
            Some(length) => write_header(&mut self.bytes, is_map, length)?,
            None => self.pinned += 1,
        }
        let header_at = length.is_none().then_some(self.bytes.len());
        Ok(Container { serializer: self, is_map, header_at, count: 0, element: None })
    }

    /// Opens a container whose elements a sample can leave out.
    fn open_collection(
        &mut self,
        is_map: bool,
        length: Option<usize>,
    ) -> Result<Container<'_>, Error> {
        let Some(shapes) = &self.shapes else { return self.open(is_map, length) };
        let element = Element { start: self.bytes.len(), earlier_shapes: shapes.count() };
        Ok(Container { element: Some(element), ..self.open(is_map, None)? })
    }
}

#[inline]
fn write_header(to: &mut Vec<u8>, is_map: bool, length: usize) -> Result<(), Error> {
    let length = u32::try_from(length).map_err(Error::new)?;
    let write = if is_map { encode::write_map_len } else { encode::write_array_len };
    written(write(to, length))
}

fn written<T>(result: Result<T, impl fmt::Display>) -> Result<(), Error> {
    result.map(drop).map_err(Error::new)
}

macro_rules! scalars {
    ($($method:ident($type:ty) => $write:ident,)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result<(), Error> {
            written(encode::$write(&mut self.bytes, value.into()))
        }
    )*};
}

impl<'a> ser::Serializer for &'a mut Serializer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Container<'a>;
    type SerializeTuple = Container<'a>;
    type SerializeTupleStruct = Container<'a>;
    type SerializeTupleVariant = Container<'a>;
    type SerializeMap = Container<'a>;
    type SerializeStruct = Container<'a>;
    type SerializeStructVariant = Container<'a>;

    scalars! {
        serialize_bool(bool) => write_bool,
        serialize_i8(i8) => write_sint,
        serialize_i16(i16) => write_sint,
        serialize_i32(i32) => write_sint,
        serialize_i64(i64) => write_sint,
        serialize_u8(u8) => write_uint,
        serialize_u16(u16) => write_uint,
        serialize_u32(u32) => write_uint,
        serialize_u64(u64) => write_uint,
        serialize_f32(f32) => write_f32,
        serialize_f64(f64) => write_f64,
        serialize_str(&str) => write_str,
        serialize_bytes(&[u8]) => write_bin,
    }

    fn serialize_i128(self, value: i128) -> Result<(), Error> {
        self.serialize_bytes(&value.to_be_bytes())
    }

    fn serialize_u128(self, value: u128) -> Result<(), Error> {
        self.serialize_bytes(&value.to_be_bytes())
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        let start = self.sent + self.bytes.len();
        self.nested(value).map(|()| self.mark_some(start))
    }

    #[inline]
    fn serialize_unit(self) -> Result<(), Error> {
        self.bytes.push(NIL);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<(), Error> {
        write_header(&mut self.bytes, false, 0)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, name: &'static str) -> Result<(), Error> {
        self.named(name).serialize_str(name)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        if name == COMPACT {
            let was_compact = std::mem::replace(&mut self.is_compact, self.is_command);
            let result = value.serialize(&mut *self);
            self.is_compact = was_compact;
            return result;
        }
        if name != EXTENSION {
            return self.nested(value);
        }
        let start = self.bytes.len();
        self.pinned += 1;
        self.nested(value)?;
        self.pinned -= 1;
        self.convert_extension(start)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.variant(name)?.nested(value)
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Container<'a>, Error> {
        self.open_collection(false, length)
    }

    fn serialize_tuple(self, length: usize) -> Result<Container<'a>, Error> {
        self.open(false, Some(length))
    }

    fn serialize_tuple_struct(self, _: &str, length: usize) -> Result<Container<'a>, Error> {
        self.open(false, Some(length))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        length: usize,
    ) -> Result<Container<'a>, Error> {
        self.variant(name)?.open(false, Some(length))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Container<'a>, Error> {
        if length.is_some() {
            return self.open_collection(true, length);
        }
        // serde writes a struct with `flatten` in this way, and does not report skipped fields.
        self.may_have_omitted = true;
        self.open(true, None)
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, length: usize) -> Result<Container<'a>, Error> {
        self.named(name).open(true, Some(length))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        length: usize,
    ) -> Result<Container<'a>, Error> {
        self.variant(name)?.open(true, Some(length))
    }

    /// Types such as `IpAddr` must use their readable form, because serde expects that inside
    /// tagged, untagged and flattened types.
    fn is_human_readable(&self) -> bool {
        !self.is_compact
    }
}

/// An array or map whose elements are being written.
pub(super) struct Container<'a> {
    serializer: &'a mut Serializer,
    is_map: bool,
    /// Where the header must be inserted, if the length was not known in advance.
    header_at: Option<usize>,
    /// Keys and values count separately.
    count: usize,
    /// Set in a collection that is sampled.
    element: Option<Element>,
}

/// The element or map entry that is being written.
struct Element {
    start: usize,
    /// The number of shapes before it.
    earlier_shapes: usize,
}

impl Container<'_> {
    fn push<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.count += 1;
        self.serializer.nested(value)?;
        if self.element.is_some() {
            self.sample();
        }
        Ok(())
    }

    /// Removes the element that has just ended, unless the sample needs it.
    fn sample(&mut self) {
        let Serializer { bytes, shapes, .. } = &mut *self.serializer;
        let width = 1 + usize::from(self.is_map);
        if let Some(element) = &mut self.element
            && let Some(shapes) = shapes
            && let Some(start) = self.header_at
            && self.count.is_multiple_of(width)
        {
            if start + KEPT_BYTES < element.start && element.earlier_shapes == shapes.count() {
                bytes.truncate(element.start);
                self.count -= width;
            }
            *element = Element { start: bytes.len(), earlier_shapes: shapes.count() };
        }
    }

    #[inline]
    fn close(self) -> Result<(), Error> {
        self.header_at.map_or(Ok(()), |at| self.insert_header(at))
    }

    fn insert_header(self, at: usize) -> Result<(), Error> {
        let mut header = Vec::new();
        write_header(&mut header, self.is_map, self.count >> u8::from(self.is_map))?;
        self.serializer.bytes.splice(at..at, header);
        self.serializer.pinned -= 1;
        Ok(())
    }
}

macro_rules! containers {
    ($($trait:ident { $($method:ident($($name:ident)?)),* })*) => {$(
        impl ser::$trait for Container<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Result<(), Error> {
                $(self.push($name)?;)?
                self.push(value)
            })*

            $($(fn skip_field(&mut self, $name: &'static str) -> Result<(), Error> {
                let _ = $name;
                self.serializer.may_have_omitted = true;
                Ok(())
            })?)*

            #[inline]
            fn end(self) -> Result<(), Error> {
                self.close()
            }
        }
    )*};
}

containers! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key(), serialize_value() }
    SerializeStruct { serialize_field(name) }
    SerializeStructVariant { serialize_field(name) }
}
