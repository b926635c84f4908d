//! Parses etcdctl's text format for transactions. It has three lists: comparisons, success requests
//! and failure requests. Each list ends with an empty line.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use clap::Parser;
use kontiki_server::proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use super::kv::{DelArgs, GetArgs, PutArgs};
use crate::{arguments, failure::Failure};

pub(super) const HELP: &str = "\
The input has three sections: the comparisons, the requests to run if all comparisons succeed, and
the requests to run otherwise. End each section with an empty line. The last one can also end at
the end of the input.

A comparison has the form TARGET(\"KEY\") OP \"VALUE\". TARGET is value, version, create, mod or
lease (in hexadecimal). OP is =, !=, < or >. A request is a put, get or del command with its flags.

Example:
  kontiki txn <<'END'
  value(\"hello\") = \"world\"

  put hello \"new world\"
  get --prefix h

  get hello

  END";

/// One of the three lists.
#[derive(Clone, Copy, Debug)]
pub(super) enum List {
    Compares,
    Success,
    Failure,
}

impl List {
    pub(super) const fn prompt(self) -> &'static str {
        match self {
            Self::Compares => "compares",
            Self::Success => "success requests (get, put, del)",
            Self::Failure => "failure requests (get, put, del)",
        }
    }

    /// The advice for input that ends inside this list. An incomplete transaction is never sent.
    pub(super) fn end(self, read: Vec<String>) -> Result<Vec<String>, Failure> {
        match self {
            Self::Failure => Ok(read),
            Self::Compares | Self::Success => Err(Failure::input(format!(
                "unexpected end of input in the {}; end each section with an empty line",
                self.prompt()
            ))),
        }
    }
}

/// Builds a transaction from its lines; `next` reads one list, without its empty line.
pub(super) fn read(
    mut next: impl FnMut(List) -> Result<Vec<String>, Failure>,
) -> Result<TxnRequest, Failure> {
    let compare =
        next(List::Compares)?.iter().map(|line| compare(line)).collect::<Result<_, _>>()?;
    let success =
        next(List::Success)?.iter().map(|line| request(line)).collect::<Result<_, _>>()?;
    let failure =
        next(List::Failure)?.iter().map(|line| request(line)).collect::<Result<_, _>>()?;
    Ok(TxnRequest { compare, success, failure })
}

/// `mod("key") > "0"`
fn compare(line: &str) -> Result<Compare, Failure> {
    let malformed = |what: &str| Failure::input(format!("malformed comparison: {line} ({what})"));
    let (target, rest) = line.split_once('(').ok_or_else(|| malformed("missing `(`"))?;
    let rest = rest.trim_start();
    let (key, rest) = quoted(rest).ok_or_else(|| malformed("the key must be in quotes"))?;
    let rest = rest
        .trim_start()
        .strip_prefix(')')
        .ok_or_else(|| malformed("missing `)` after the key"))?;
    let rest = rest.trim_start();
    let op_len = rest.find(|c: char| !"=!<>".contains(c)).unwrap_or(rest.len());
    let (op, rest) = rest.split_at(op_len);
    let result = match op {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        _ => return Err(malformed("the operator must be one of = != < >")),
    };
    let (value, rest) =
        quoted(rest.trim_start()).ok_or_else(|| malformed("the value must be in quotes"))?;
    if !rest.trim().is_empty() {
        return Err(malformed("unexpected text after the value"));
    }
    let number = |radix: u32| {
        let text =
            std::str::from_utf8(&value).map_err(|_| malformed("the value must be a number"))?;
        i64::from_str_radix(text, radix).map_err(|_| malformed("the value must be a number"))
    };
    let (target, operand) = match target.trim() {
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        _ => return Err(malformed("the target must be value, version, create, mod or lease")),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(operand),
        ..Compare::default()
    })
}

/// A line of requests, parsed by the flags of the commands of the same name.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
enum RequestLine {
    Put(PutArgs),
    Get(GetArgs),
    Del(DelArgs),
}

fn request(line: &str) -> Result<RequestOp, Failure> {
    let words = words(line).ok_or_else(|| {
        Failure::input(format!("invalid txn request: {line} (unterminated quote)"))
    })?;
    let parsed = arguments::parse_line::<RequestLine>(words).map_err(|error| {
        let text = error.to_string();
        let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        Failure::input(format!("invalid txn request: {line} ({reason})"))
    })?;
    let request = match parsed {
        RequestLine::Put(put) => Request::RequestPut(put.request().ok_or_else(|| {
            Failure::input(format!("invalid txn request: {line} (put requires a value)"))
        })?),
        RequestLine::Get(get) => Request::RequestRange(get.request()),
        RequestLine::Del(del) => Request::RequestDeleteRange(del.request()),
    };
    Ok(RequestOp { request: Some(request) })
}

/// Splits a line into words. Double quotes support Go's escapes; single quotes are literal.
pub(super) fn words(line: &str) -> Option<Vec<OsString>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let word;
        match first {
            '"' => {
                let (bytes, after) = quoted(rest)?;
                (word, rest) = (OsString::from_vec(bytes), after);
            }
            '\'' => {
                let (text, after) = rest.strip_prefix('\'')?.split_once('\'')?;
                (word, rest) = (text.into(), after);
            }
            _ => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                let (text, after) = rest.split_at(end);
                (word, rest) = (text.into(), after);
            }
        }
        words.push(word);
        rest = rest.trim_start();
    }
    Some(words)
}

/// Reads a string in double quotes at the start of `text`; returns its bytes and what follows.
fn quoted(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut bytes = Vec::new();
    let body = text.strip_prefix('"')?;
    let mut chars = body.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some((bytes, body.get(at + 1..)?)),
            '\\' => {
                let (_, escape) = chars.next()?;
                match escape {
                    'n' => bytes.push(b'\n'),
                    't' => bytes.push(b'\t'),
                    'r' => bytes.push(b'\r'),
                    '\\' | '"' => bytes.push(u8::try_from(escape).ok()?),
                    'x' => {
                        let (start, _) = chars.next()?;
                        chars.next()?;
                        let digits = body.get(start..start + 2)?;
                        bytes.push(u8::from_str_radix(digits, 16).ok()?);
                    }
                    _ => return None,
                }
            }
            _ => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use kontiki_server::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};

    use super::*;

    fn parse(text: &str) -> Result<TxnRequest, String> {
        let mut lines = text.lines().map(str::to_owned);
        let transaction = read(|list| {
            let mut read = Vec::new();
            loop {
                match lines.next() {
                    None => return list.end(read),
                    Some(line) if line.is_empty() => return Ok(read),
                    Some(line) => read.push(line),
                }
            }
        });
        transaction.map_err(|failure| failure.to_string())
    }

    #[test]
    fn a_transaction_is_parsed_as_in_etcdctl() {
        let text = r#"value("k 1") = "a\nb"
mod("k") > "7"

put k "two words" --prev-kv
get --prefix k

del 'k x'

"#;
        let compare =
            |key: &'static str, result: CompareResult, target: CompareTarget, operand| Compare {
                result: result.into(),
                target: target.into(),
                key: key.into(),
                target_union: Some(operand),
                range_end: "".into(),
            };
        let value = TargetUnion::Value("a\nb".into());
        let put = PutRequest {
            key: "k".into(),
            value: "two words".into(),
            prev_kv: true,
            ..PutRequest::default()
        };
        let get =
            RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
        let del = DeleteRangeRequest { key: "k x".into(), ..DeleteRangeRequest::default() };
        let op = |request| RequestOp { request: Some(request) };
        let expected = TxnRequest {
            compare: vec![
                compare("k 1", CompareResult::Equal, CompareTarget::Value, value),
                compare(
                    "k",
                    CompareResult::Greater,
                    CompareTarget::Mod,
                    TargetUnion::ModRevision(7),
                ),
            ],
            success: vec![op(Request::RequestPut(put)), op(Request::RequestRange(get))],
            failure: vec![op(Request::RequestDeleteRange(del))],
        };
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn an_incomplete_transaction_is_rejected() {
        for text in ["", "\n", "\nput a b\n", "value(\"a\") = \"b\"\n\nput a b\n"] {
            let error = parse(text).unwrap_err();
            assert!(error.contains("unexpected end of input"), "{text:?}: {error}");
        }
        for text in ["\n\n", "\n\nput a b", "\n\nput a b\n"] {
            assert_eq!(parse(text), parse(&format!("{text}\n\n")), "EOF may end the last list");
        }
    }

    #[test]
    fn a_request_may_contain_arbitrary_bytes() {
        let transaction = parse("\nput \"\\xff\" \"\\x00\\xfe\"\n\n\n").unwrap();
        let Some(Request::RequestPut(put)) = &transaction.success[0].request else { panic!() };
        assert_eq!((&*put.key, &*put.value), (&b"\xff"[..], &b"\0\xfe"[..]));
    }

    #[test]
    fn an_error_names_the_invalid_line_and_the_cause() {
        for (line, reason) in [
            ("vale(\"k\") = \"1\"", "the target must be"),
            ("ver(k) = \"1\"", "the key must be in quotes"),
            ("ver(\"k\") = 1", "the value must be in quotes"),
            ("ver(\"k\") = \"a\"", "must be a number"),
            ("ver(\"k\") ~ \"1\"", "the operator must be"),
            ("ver \"k\"", "missing `(`"),
            ("ver(\"k\" = \"1\"", "missing `)`"),
            ("ver(\"k\") = \"1\" or", "unexpected text"),
        ] {
            let error = parse(&format!("{line}\n\n\n\n")).unwrap_err();
            assert!(error.contains(line) && error.contains(reason), "{error}");
        }
        for line in ["foo k", "put k", "put k \"v", "get", "get k --bad", "get a b --prefix"] {
            let error = parse(&format!("\n{line}\n\n\n")).unwrap_err();
            assert!(error.starts_with(&format!("invalid txn request: {line} (")), "{error}");
        }
    }

    #[test]
    fn strings_support_go_escape_sequences() {
        assert_eq!(
            quoted(r#""a\"b\\\x00\xff\n" rest"#),
            Some((b"a\"b\\\0\xff\n".to_vec(), " rest"))
        );
        for bad in [r#""open"#, r#""\q""#, r#""\x1""#, r#""\xé""#, "none"] {
            assert_eq!(quoted(bad), None, "{bad}");
        }
    }
}
