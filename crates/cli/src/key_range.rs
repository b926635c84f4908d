//! Key ranges in the encoding of etcd's API.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _};

/// Returns `key` and `range_end` for etcd's API. An empty end selects one key, and a single zero
/// byte means no upper bound.
pub(crate) fn range(
    key: &OsStr,
    end: Option<&OsStr>,
    is_prefix: bool,
    is_open: bool,
) -> (Vec<u8>, Vec<u8>) {
    let mut first = key.as_bytes().to_vec();
    if !is_prefix && !is_open {
        return (first, end.map_or_else(Vec::new, |end| end.as_bytes().to_vec()));
    }
    let end = if is_prefix { prefix_end(&first) } else { vec![0] };
    if first.is_empty() {
        first.push(0); // a key is never empty
    }
    (first, end)
}

/// Returns the exclusive end of the range of keys that start with `prefix`.
pub(crate) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return end;
        }
    }
    vec![0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_bounds_follow_the_etcd_api() {
        let bounds = |key: &str, end: Option<&str>, is_prefix, is_open| {
            let (first, end) = range(key.as_ref(), end.map(OsStr::new), is_prefix, is_open);
            (String::from_utf8(first).unwrap(), String::from_utf8(end).unwrap())
        };
        let pair = |first: &str, end: &str| (first.to_owned(), end.to_owned());
        assert_eq!(bounds("a", None, false, false), pair("a", ""));
        assert_eq!(bounds("a", Some("f"), false, false), pair("a", "f"));
        assert_eq!(bounds("a", None, true, false), pair("a", "b"));
        assert_eq!(bounds("a", None, false, true), pair("a", "\0"));
        assert_eq!(bounds("", None, true, false), pair("\0", "\0"), "all keys");
        assert_eq!(bounds("", None, false, true), pair("\0", "\0"), "all keys");
    }

    #[test]
    fn prefix_end_increments_the_last_byte_below_0xff() {
        assert_eq!(prefix_end(b"foo1"), b"foo2");
        assert_eq!(prefix_end(b"foo\xff"), b"fop");
        assert_eq!(prefix_end(b"\xff\xff"), b"\0", "no key is greater");
    }
}
