//! Output for responses that consist of a short message, names or numbers.

use std::{fmt::Display, io};

use kontiki_server::proto::etcdserverpb::{CompactionResponse, ResponseHeader};
use prost::Message;
use serde::Serialize;

use super::{Format, Output, fields, json};

/// A response, prepared for each output format.
#[derive(Debug)]
pub(crate) struct Answer {
    header: Option<ResponseHeader>,
    words: String,
    /// The fields of `json`.
    json: Vec<String>,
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
        Self { header, words: words.into(), json: Vec::new(), lines: String::new(), encoded }
    }

    /// Sets the response, if it has other fields than the header.
    pub(crate) fn with_message(self, response: &impl Message) -> Self {
        Self { encoded: response.encode_to_vec(), ..self }
    }

    /// Adds a JSON field. As in Go's encoder, an empty value is omitted.
    pub(crate) fn with(mut self, name: &str, value: &impl Serialize) -> Self {
        let text = serde_json::to_string(value).unwrap_or_default();
        if !["", "[]", "0", "false"].contains(&text.as_str()) {
            self.json.push(format!("\"{name}\":{text}"));
        }
        self
    }

    pub(crate) fn with_line(mut self, name: &str, value: impl Display) -> Self {
        self.lines += &format!("\"{name}\" : {value}\n");
        self
    }
}

impl Output<'_> {
    /// As in etcdctl, `table` falls back to the simple format.
    pub(crate) fn answer(&mut self, answer: &Answer) -> io::Result<()> {
        let Answer { header, words, json: values, lines, encoded } = answer;
        match self.format {
            Format::Simple | Format::Table if words.is_empty() => Ok(()),
            Format::Simple | Format::Table => writeln!(self.stdout, "{words}"),
            Format::Protobuf => self.stdout.write_all(encoded),
            Format::Json => json::headed(self.stdout, header.as_ref(), values),
            Format::Fields => {
                fields::header(self.stdout, header.as_ref())?;
                self.stdout.write_all(lines.as_bytes())
            }
        }
    }
}
