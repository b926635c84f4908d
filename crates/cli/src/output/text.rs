//! Text formatting that several output formats share.

use kontiki_server::proto::etcdserverpb::{Member, StatusResponse};
use kontiki_server::proto::kontikipb::WitnessStatus;
use kontiki_server::{is_invisible, printable_chars};

/// Formats a size as etcdctl does: in powers of 1,000, with at least two digits, as in `20 kB`.
pub(crate) fn size(bytes: i64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let mut tenths = i128::from(bytes.max(0)) * 10;
    if tenths < 100 {
        return format!("{} B", tenths / 10);
    }
    let mut scale: i128 = 1;
    let mut unit = 0;
    while 1000 <= tenths / 10 / scale && unit + 1 < UNITS.len() {
        scale *= 1000;
        unit += 1;
    }
    // As in Go, round to tenths first. From ten upward, then round half to even.
    tenths = (tenths + scale / 2) / scale;
    let unit = UNITS.get(unit).copied().unwrap_or_default();
    if tenths < 100 {
        return format!("{}.{} {unit}", tenths / 10, tenths % 10);
    }
    let (whole, rest) = (tenths / 10, tenths % 10);
    let rounded = if 5 < rest || (rest == 5 && whole % 2 == 1) { whole + 1 } else { whole };
    format!("{rounded} {unit}")
}

/// The columns of a server's status. The ID is the server's own. The last six columns were added in
/// etcdctl 3.6, which inserts them elsewhere. They come last here because scripts select columns by
/// position.
pub(super) fn status_cells((endpoint, status): &(String, StatusResponse)) -> [String; 16] {
    let id = status.header.map_or(0, |header| header.member_id);
    let in_use = i128::from(status.db_size_in_use) * 100;
    let unused = in_use.checked_div(status.db_size.into()).map_or(0, |used| 100 - used);
    let downgrade = status.downgrade_info.as_ref();
    [
        endpoint.clone(),
        format!("{id:x}"),
        status.version.clone(),
        size(status.db_size),
        (status.leader == id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        status.storage_version.clone(),
        size(status.db_size_in_use),
        format!("{unused}%"),
        size(status.db_size_quota),
        downgrade.map(|info| info.target_version.clone()).unwrap_or_default(),
        downgrade.is_some_and(|info| info.enabled).to_string(),
    ]
}

/// The columns of a member. A member without a name has never started.
pub(super) fn member_cells(member: &Member, witnesses: &[WitnessStatus]) -> [String; 6] {
    let status = if member.name.is_empty() { "unstarted" } else { "started" };
    let is_witness = witnesses.iter().any(|witness| witness.id == member.id);
    [
        format!("{:x}", member.id),
        if is_witness { "witness" } else { status }.to_owned(),
        visible(&member.name),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

/// Bytes in double quotes with Go's escapes, as its `%q` prints them.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\u{7}' => out.push_str("\\a"),
                '\u{8}' => out.push_str("\\b"),
                '\u{c}' => out.push_str("\\f"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\u{b}' => out.push_str("\\v"),
                c if c.is_ascii_control() => out.extend((c as u8).escape_ascii().map(char::from)),
                c if !is_invisible(c) => out.push(c),
                '\u{10000}'.. => out.push_str(&format!("\\U{:08x}", u32::from(c))),
                c => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            }
        }
        out.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    out.push('"');
    out
}

/// Returns a name or a key, escaped only if it is not text or could mislead the reader.
pub(crate) fn visible(name: &(impl AsRef<[u8]> + ?Sized)) -> String {
    match str::from_utf8(name.as_ref()) {
        Ok(text) if printable_chars(text).all(|(_, is_printable)| is_printable) => text.to_owned(),
        _ => shown(name.as_ref()),
    }
}

/// Returns the name of a member, or its ID until it has started.
pub(crate) fn member_name(name: &str, id: u64) -> String {
    if name.is_empty() { format!("{id:x}") } else { visible(name) }
}

/// Formats bytes for a table cell, escaping those that are not printable.
pub(super) fn shown(bytes: &[u8]) -> String {
    let quoted = quoted(bytes);
    let inner = quoted.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
    inner.unwrap_or_default().replace("\\\"", "\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_as_etcdctl_rounds_them() {
        for (bytes, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20_480, "20 kB"),
            (21_500, "22 kB"),
            (16_384, "16 kB"),
            (1_552_384, "1.6 MB"),
            (i64::MAX, "9.2 EB"),
            (-1, "0 B"),
        ] {
            assert_eq!(size(bytes), text);
        }
    }

    #[test]
    fn bytes_are_quoted_as_go_quotes_them() {
        assert_eq!(quoted(b"a\"b\\c\n\x00\xff\x7f"), r#""a\"b\\c\n\x00\xff\x7f""#);
        assert_eq!(quoted(b"'\x1b\x80\xe2\x82"), r#""'\x1b\x80\xe2\x82""#);
        assert_eq!(quoted("grün".as_bytes()), "\"grün\"");
        assert_eq!(shown(b"say \"hi\"\n"), "say \"hi\"\\n");
    }

    #[test]
    fn only_misleading_names_are_escaped() {
        for text in [r#"it's "a\b""#, "größe/", "cafe\u{301}", "👩\u{200d}💻"] {
            assert_eq!(visible(text), text);
        }
        assert_eq!(visible("root\u{200d}\u{e0041}"), r"root\u200d\U000e0041");
        assert_eq!(visible("root\u{34f}\u{3164}"), r"root\u034f\u3164");
        assert_eq!(visible(b"\x1b[2J\xff"), r"\x1b[2J\xff");
    }
}
