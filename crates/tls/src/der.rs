//! Splits and joins DER elements. x509-parser does not expose the bytes of a certificate's parts,
//! and skips name constraints that it cannot parse.

use std::iter;

use x509_parser::asn1_rs::{Any, FromDer as _};

pub(crate) const SEQUENCE: u8 = 0x30;

/// An element with a one-byte tag. X.509 has no others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    pub(crate) contents: &'a [u8],
    /// The tag, the length and the contents.
    pub(crate) encoded: &'a [u8],
}

/// Splits consecutive elements. Returns `None` if any is malformed.
pub(crate) fn split(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = Vec::new();
    while let Some(&tag) = bytes.first() {
        let (rest, parsed) = Any::from_der(bytes).ok().filter(|_| tag & 0x1f != 0x1f)?;
        let encoded = &bytes[..bytes.len() - rest.len()];
        elements.push(Element { tag, contents: parsed.data, encoded });
        bytes = rest;
    }
    Some(elements)
}

/// Returns the elements of an encoded sequence, or `None` if `bytes` is anything else.
pub(crate) fn sequence(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    match split(bytes)?[..] {
        [Element { tag: SEQUENCE, contents, .. }] => split(contents),
        _ => None,
    }
}

/// Encodes an element.
pub(crate) fn encode(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = contents.len().to_be_bytes();
    let digits = length.iter().skip_while(|it| **it == 0).count().max(1);
    let prefix = u8::try_from(digits).ok().filter(|_| 0x80 <= contents.len());
    iter::once(tag)
        .chain(prefix.map(|count| 0x80 | count))
        .chain(length[length.len() - digits..].iter().copied())
        .chain(contents.iter().copied())
        .collect()
}
