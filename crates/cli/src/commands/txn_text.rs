//! Parses etcdctl's text format for transactions. It has three lists: comparisons, success requests
//! and failure requests. Each list ends with an empty line.

use std::{
    ffi::OsString,
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::ffi::OsStringExt as _,
};

use clap::Parser;
use kontiki_server::proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use super::kv::{DelArgs, GetArgs, PutArgs};
use crate::{
    arguments,
    failure::Failure,
    go_literal::{UNTERMINATED, parse_string},
};

pub(super) const HELP: &str = "\
The input has three sections: the comparisons, the requests to run if all comparisons succeed, and
the requests to run otherwise. End each section with an empty line. The last one can also end at
the end of the input.

A comparison has the form TARGET(\"KEY\") OP \"VALUE\". TARGET is value, version, create, mod or
lease (in hexadecimal). OP is =, !=, < or >. A request is a put, get or del command with its flags.
Strings in double quotes support the escape sequences of Go.

Example:
  kontiki txn <<'END'
  value(\"hello\") = \"world\"

  put hello \"new world\"
  get --prefix h

  get hello

  END";

/// One of the three lists.
#[derive(Clone, Copy, Debug)]
enum List {
    Compares,
    Success,
    Failure,
}

impl List {
    const fn prompt(self) -> &'static str {
        match self {
            Self::Compares => "compares",
            Self::Success => "success requests (get, put, del)",
            Self::Failure => "failure requests (get, put, del)",
        }
    }

    /// Prompts for this list, and returns its lines without the empty one.
    fn read(
        self,
        input: &mut dyn BufRead,
        prompts: &mut dyn Write,
    ) -> Result<Vec<String>, Failure> {
        writeln!(prompts, "{}:", self.prompt())?;
        prompts.flush()?;
        let mut lines = Vec::new();
        for line in input.lines() {
            let line =
                line.map_err(|error| Failure::input(format!("cannot read stdin: {error}")))?;
            // As in etcdctl, a whitespace-only line counts as empty.
            match line.trim() {
                "" => return Ok(lines),
                line => lines.push(line.to_owned()),
            }
        }
        // An incomplete transaction is never sent.
        match self {
            Self::Failure => Ok(lines),
            Self::Compares | Self::Success => Err(Failure::input(format!(
                "unexpected end of input in the {}; end each section with an empty line",
                self.prompt()
            ))),
        }
    }
}

/// Parses a text that consists of one transaction.
pub(super) fn parse(text: &str) -> Result<TxnRequest, Failure> {
    let mut input = text.as_bytes();
    let transaction = read(&mut input, &mut io::sink())?;
    reject_excess(input)?;
    Ok(transaction)
}

/// Prompts for a transaction.
pub(super) fn prompt(input: impl Read, prompts: &mut dyn Write) -> Result<TxnRequest, Failure> {
    let mut input = BufReader::new(input);
    let transaction = read(&mut input, prompts)?;
    // The writer waits for the response, so only the input that has already arrived is checked.
    reject_excess(input.buffer())?;
    Ok(transaction)
}

fn read(input: &mut dyn BufRead, prompts: &mut dyn Write) -> Result<TxnRequest, Failure> {
    let mut next = |list: List| list.read(input, prompts);
    let compare =
        next(List::Compares)?.iter().map(|line| compare(line)).collect::<Result<_, _>>()?;
    let success =
        next(List::Success)?.iter().map(|line| request(line)).collect::<Result<_, _>>()?;
    let failure =
        next(List::Failure)?.iter().map(|line| request(line)).collect::<Result<_, _>>()?;
    Ok(TxnRequest { compare, success, failure })
}

/// etcdctl ignores what follows the last list, so one empty line too many silently drops requests.
fn reject_excess(rest: &[u8]) -> Result<(), Failure> {
    if String::from_utf8_lossy(rest).trim().is_empty() {
        return Ok(());
    }
    Err(Failure::input(
        "unexpected input after the failure requests, so nothing was sent; each empty line ends \
         one of the three sections, so remove any extra one",
    ))
}

/// `mod("key") > "0"`
fn compare(line: &str) -> Result<Compare, Failure> {
    let malformed = |what: &str| Failure::input(format!("malformed comparison: {line} ({what})"));
    let (target, rest) = line.split_once('(').ok_or_else(|| malformed("missing `(`"))?;
    let rest = rest.trim_start();
    let (key, rest) = quoted("key", rest).map_err(|cause| malformed(&cause))?;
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
    let (value, rest) = quoted("value", rest.trim_start()).map_err(|cause| malformed(&cause))?;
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

/// Parses the string at the start of `text`, which is the `part` of a comparison.
fn quoted<'a>(part: &str, text: &'a str) -> Result<(Vec<u8>, &'a str), String> {
    if text.starts_with(['"', '`']) {
        parse_string(text)
    } else {
        Err(format!("the {part} must be in quotes"))
    }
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
    let invalid = |cause: &str| Failure::input(format!("invalid txn request: {line} ({cause})"));
    let words = words(line).map_err(|cause| invalid(&cause))?;
    let parsed = arguments::parse_line::<RequestLine>(words).map_err(|error| {
        let text = error.to_string();
        invalid(text.lines().next().unwrap_or_default().trim_start_matches("error: "))
    })?;
    let request = match parsed {
        RequestLine::Put(put) => {
            Request::RequestPut(put.request().ok_or_else(|| invalid("put requires a value"))?)
        }
        RequestLine::Get(get) => Request::RequestRange(get.request()),
        RequestLine::Del(del) => Request::RequestDeleteRange(del.request()),
    };
    Ok(RequestOp { request: Some(request) })
}

/// Splits a line into words. Double quotes support Go's escapes; single quotes are literal.
pub(super) fn words(line: &str) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let word;
        match first {
            '"' => {
                let (bytes, after) = parse_string(rest)?;
                (word, rest) = (OsString::from_vec(bytes), after);
            }
            '\'' => {
                let (text, after) = rest[1..].split_once('\'').ok_or(UNTERMINATED)?;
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
    Ok(words)
}

#[cfg(test)]
mod tests {
    use kontiki_server::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};

    use super::*;

    fn parse(text: &str) -> Result<TxnRequest, String> {
        super::parse(text).map_err(|failure| failure.to_string())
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
    fn comparisons_and_requests_accept_go_strings() {
        let escaped = "value(`a\\`) = \"\\101\"\n\nput k \"caf\\u00e9\\a\"\n\n";
        let plain = "value(\"a\\\\\") = \"A\"\n\nput k café\x07\n\n";
        assert_eq!(parse(escaped).unwrap(), parse(plain).unwrap());
        for text in ["value(\"k\") = \"\\q\"\n\n\n", "\nput k \"\\q\"\n\n"] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(r"invalid escape sequence \q"), "{error}");
        }
    }

    #[test]
    fn input_after_the_last_section_is_rejected() {
        for text in ["\n\n\nput late 1\n\n", "\nput a 1\n\nput b 2\n\n \nput late 1"] {
            let prompted = prompt(text.as_bytes(), &mut io::sink()).unwrap_err().to_string();
            for error in [parse(text).unwrap_err(), prompted] {
                assert!(error.contains("unexpected input after the failure requests"), "{error}");
            }
        }
        parse("\nput a 1\n\n\n \r\n\n").unwrap();
    }

    #[test]
    fn a_prompted_transaction_does_not_wait_for_the_end_of_the_input() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"\nput a 1\n\n\n").unwrap();
        assert_eq!(prompt(reader, &mut io::sink()).unwrap().success.len(), 1);
    }
}
