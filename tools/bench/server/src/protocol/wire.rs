//! The subset of the protobuf wire format that the etcd requests and responses use.

#![expect(
    clippy::cast_possible_truncation,
    reason = "varints are encoded and decoded by truncation"
)]

#[inline]
pub(crate) fn put_varint(buf: &mut Vec<u8>, mut v: u64) {
    while v >= 0x80 {
        buf.push((v as u8) | 0x80);
        v >>= 7;
    }
    buf.push(v as u8);
}

pub(crate) fn varint_len(v: u64) -> usize {
    (64 - (v | 1).leading_zeros() as usize).div_ceil(7)
}

#[inline]
pub(crate) fn put_bytes(buf: &mut Vec<u8>, tag: u32, b: &[u8]) {
    put_varint(buf, ((tag << 3) | 2) as u64);
    put_varint(buf, b.len() as u64);
    buf.extend_from_slice(b);
}

/// Writes a varint field; like proto3, zero is omitted.
#[inline]
pub(crate) fn put_uint(buf: &mut Vec<u8>, tag: u32, v: u64) {
    if v != 0 {
        put_varint(buf, (tag << 3) as u64);
        put_varint(buf, v);
    }
}

/// Size of a length-delimited field with a one-byte tag.
pub(crate) fn bytes_field_len(n: usize) -> usize {
    1 + varint_len(n as u64) + n
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Val<'a> {
    Uint(u64),
    Bytes(&'a [u8]),
    Other,
}

impl<'a> Val<'a> {
    pub(crate) fn uint(self) -> u64 {
        match self {
            Val::Uint(v) => v,
            _ => 0,
        }
    }
    pub(crate) fn bytes(self) -> &'a [u8] {
        match self {
            Val::Bytes(b) => b,
            _ => &[],
        }
    }
}

/// Iterates over the fields of one message; stops (and sets `bad`) on malformed input.
pub(crate) struct Fields<'a> {
    buf: &'a [u8],
    pub(crate) bad: bool,
}

pub(crate) fn fields(buf: &[u8]) -> Fields<'_> {
    Fields { buf, bad: false }
}

impl<'a> Fields<'a> {
    #[inline]
    fn varint(&mut self) -> Option<u64> {
        let mut v = 0u64;
        for (i, &b) in self.buf.iter().enumerate().take(10) {
            v |= ((b & 0x7f) as u64) << (7 * i);
            if b < 0x80 {
                self.buf = &self.buf[i + 1..];
                return Some(v);
            }
        }
        self.bad = true;
        None
    }
    fn take(&mut self, n: usize) -> Option<&'a [u8]> {
        if n > self.buf.len() {
            self.bad = true;
            return None;
        }
        let (a, b) = self.buf.split_at(n);
        self.buf = b;
        Some(a)
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = (u32, Val<'a>);
    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.buf.is_empty() || self.bad {
            return None;
        }
        let key = self.varint()?;
        let tag = (key >> 3) as u32;
        let val = match key & 7 {
            0 => Val::Uint(self.varint()?),
            1 => {
                self.take(8)?;
                Val::Other
            }
            2 => {
                let n = self.varint()? as usize;
                Val::Bytes(self.take(n)?)
            }
            5 => {
                self.take(4)?;
                Val::Other
            }
            _ => {
                self.bad = true;
                return None;
            }
        };
        Some((tag, val))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        let mut b = Vec::new();
        put_bytes(&mut b, 1, b"key");
        put_uint(&mut b, 2, 300);
        put_uint(&mut b, 3, 0);
        put_uint(&mut b, 4, u64::MAX);
        let got: Vec<_> = fields(&b).map(|(t, v)| (t, v.uint(), v.bytes().to_vec())).collect();
        assert_eq!(got, vec![(1, 0, b"key".to_vec()), (2, 300, vec![]), (4, u64::MAX, vec![])]);
    }

    #[test]
    fn truncated_is_flagged() {
        let mut b = Vec::new();
        put_bytes(&mut b, 1, b"abcdef");
        b.truncate(4);
        let mut f = fields(&b);
        assert!(f.next().is_none());
        assert!(f.bad);
    }

    #[test]
    fn varint_lengths() {
        for v in [0u64, 1, 127, 128, 16383, 16384, u64::MAX] {
            let mut b = Vec::new();
            put_varint(&mut b, v);
            assert_eq!(b.len(), varint_len(v));
        }
    }
}
