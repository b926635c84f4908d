//! The output formats of `admin`. Callers pass any text from a node through `visible`.

use std::io;

use clap::ValueEnum;
use kontiki_server::is_invisible;
use serde::Serialize;

use crate::{
    failure::Failure,
    output::{draw_columns, draw_table},
};

/// The variants have no docs, so that clap's help stays short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Simple,
    Json,
    Table,
}

pub(super) struct Printer<'a> {
    pub(super) stdout: &'a mut dyn io::Write,
    pub(super) format: Format,
}

impl Printer<'_> {
    /// Prints `value` as one line of JSON, or else calls `write`.
    pub(super) fn print(
        &mut self,
        value: &impl Serialize,
        write: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> Result<(), Failure> {
        if self.format == Format::Json {
            let json = serde_json::to_string(value).map_err(Failure::new)?;
            self.line(&escape_invisible(&json))?;
        } else {
            write(self)?;
        }
        Ok(self.stdout.flush()?)
    }

    /// Prints `value` as JSON, or else `text`.
    pub(super) fn result(&mut self, value: &impl Serialize, text: &str) -> Result<(), Failure> {
        self.print(value, |out| out.line(text))
    }

    pub(super) fn line(&mut self, text: &str) -> io::Result<()> {
        writeln!(self.stdout, "{text}")
    }

    pub(super) fn table<const N: usize>(
        &mut self,
        heading: [&str; N],
        rows: &[[String; N]],
    ) -> io::Result<()> {
        let draw = if self.format == Format::Table { draw_table } else { draw_columns };
        draw(self.stdout, heading, rows)
    }
}

/// JSON requires escapes only below the space, but other characters control a terminal too. They occur
/// only in strings, so the value stays the same.
fn escape_invisible(json: &str) -> String {
    let mut escaped = String::new();
    for c in json.chars() {
        if is_invisible(c) {
            escaped.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_value_without_characters_that_control_a_terminal() {
        let text = "\u{1b}[2J\u{9b}2J\u{202e}\u{e0041}";
        let json = escape_invisible(&serde_json::to_string(text).unwrap());
        assert!(json.is_ascii(), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
