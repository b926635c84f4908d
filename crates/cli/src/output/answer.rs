//! Output for responses that consist of a short message, names or numbers.

use std::{fmt::Display, io};

use kontiki_server::proto::{
    authpb::Permission,
    etcdserverpb::{CompactionResponse, ResponseHeader},
};
use prost::Message;
use serde_json::Value;

use super::{Format, Output, fields, json};

/// A response, prepared for each output format.
#[derive(Debug)]
pub(crate) struct Answer {
    header: Option<ResponseHeader>,
    words: String,
    json: json::Object,
    /// The lines of `fields`.
    lines: String,
    /// The output of `protobuf`.
    encoded: Vec<u8>,
}

impl Answer {
    /// `words` is the human-readable output.
    pub(crate) fn new(header: Option<ResponseHeader>, words: impl Into<String>) -> Self {
        // The header has the same field number in every response.
        let encoded = CompactionResponse { header }.encode_to_vec();
        let json = json::headed("header", header);
        Self { header, words: words.into(), json, lines: String::new(), encoded }
    }

    /// Sets the response, if it has other fields than the header.
    pub(crate) fn with_message(self, response: &impl Message) -> Self {
        Self { encoded: response.encode_to_vec(), ..self }
    }

    /// Adds a JSON field. As in Go's encoder, an empty value is omitted.
    pub(crate) fn with(self, name: &str, value: impl Into<Value>) -> Self {
        Self { json: self.json.with(name, value), ..self }
    }

    /// Adds the permissions of a role as a JSON field.
    pub(crate) fn with_permissions(self, permissions: &[Permission]) -> Self {
        Self { json: self.json.list("perm", permissions, json::permission), ..self }
    }

    pub(crate) fn with_line(mut self, name: &str, value: impl Display) -> Self {
        self.lines += &format!("\"{name}\" : {value}\n");
        self
    }
}

impl Output<'_> {
    /// As in etcdctl, `table` falls back to the simple format.
    pub(crate) fn answer(&mut self, answer: &Answer) -> io::Result<()> {
        let Answer { header, words, json, lines, encoded } = answer;
        match self.format {
            Format::Simple | Format::Table if words.is_empty() => Ok(()),
            Format::Simple | Format::Table => writeln!(self.stdout, "{words}"),
            Format::Protobuf => self.stdout.write_all(encoded),
            Format::Json => self.json(json),
            Format::Fields => {
                fields::header(self.stdout, header.as_ref())?;
                self.stdout.write_all(lines.as_bytes())
            }
        }
    }
}
