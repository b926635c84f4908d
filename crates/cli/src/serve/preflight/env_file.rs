//! Reads a file of `NAME=VALUE` lines, such as a systemd `EnvironmentFile`.

use std::ffi::OsString;

use super::Input;

/// The variable that Debian's unit appends to etcd's command line.
const DAEMON_ARGS: &str = "DAEMON_ARGS";

pub(super) fn parse(text: &str) -> Result<Input, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n").replace("\\\n", "");
    let lines =
        text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with(['#', ';']));
    let mut input = Input::default();
    for line in lines {
        let assignment = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let (name, value) = assignment.ok_or("expected NAME=VALUE on each line")?;
        let (name, value) = (name.trim(), value.trim());
        let unquoted = ['"', '\''].iter().find_map(|it| value.strip_prefix(*it)?.strip_suffix(*it));
        let value = unquoted.unwrap_or(value);
        if name == DAEMON_ARGS {
            let words = shlex::split(value).ok_or("DAEMON_ARGS has an unterminated quote")?;
            input.flags = words.into_iter().map(OsString::from).collect();
        } else {
            input.variables.insert(name.to_owned(), value.into());
        }
    }
    Ok(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_args_become_flags_with_any_line_ending() {
        for end in ["\n", "\r\n", "\r"] {
            let lines =
                ["# etcd", "ETCD_NAME='a'", "DAEMON_ARGS=\"--data-dir '/a b' \\", "--cors=x\""];
            let input = parse(&lines.join(end)).unwrap();
            assert_eq!(input.flags, ["--data-dir", "/a b", "--cors=x"]);
            assert_eq!(input.variables, [("ETCD_NAME".to_owned(), "a".into())].into());
        }
        assert!(parse("DAEMON_ARGS=--name 'a").unwrap_err().contains("unterminated"));
    }
}
