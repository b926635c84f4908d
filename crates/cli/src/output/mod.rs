//! Prints responses. Every format matches etcdctl byte for byte. Unlike in etcdctl, `table` also
//! supports keys.

mod answer;
mod endpoint;
mod fields;
mod json;
mod overview;
mod simple;
mod status_error;
mod table;
mod text;

use std::{
    fmt::Display,
    io::{self, BufWriter, Write as _},
};

use clap::ValueEnum;
use kontiki_server::proto::{
    etcdserverpb::{
        AlarmResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseKeepAliveResponse,
        LeaseLeasesResponse, LeaseTimeToLiveResponse, MemberAddResponse, MemberListResponse,
        PutResponse, RangeResponse, StatusResponse, TxnResponse, WatchResponse,
        response_op::Response,
    },
    kontikipb::WitnessStatus,
    mvccpb::{Event, KeyValue, event::EventType},
};
use kontiki_server::{BackupHash, BackupSummary};
use prost::Message;

pub(crate) use answer::Answer;
pub(crate) use endpoint::Health;
pub(crate) use overview::{Observed, Overview, draw as draw_columns};
pub(crate) use status_error::StatusError;
pub(crate) use table::draw as draw_table;
pub(crate) use text::{member_name, quoted, size, visible};

/// The name of an event's type.
fn event_name(event: &Event) -> &'static str {
    if event.r#type() == EventType::Put { "PUT" } else { "DELETE" }
}

/// The environment variables that describe an event to a command, as in etcdctl.
pub(crate) fn event_variables(
    answer: &WatchResponse,
    event: &Event,
) -> [(&'static str, String); 4] {
    let revision = answer.header.as_ref().map_or(0, |header| header.revision);
    let KeyValue { key, value, .. } = event.kv.clone().unwrap_or_default();
    [
        ("ETCD_WATCH_REVISION", revision.to_string()),
        ("ETCD_WATCH_EVENT_TYPE", quoted(event_name(event).as_bytes())),
        ("ETCD_WATCH_KEY", quoted(&key)),
        ("ETCD_WATCH_VALUE", quoted(&value)),
    ]
}

/// The responses to a transaction's requests, in order.
fn responses(answer: &TxnResponse) -> impl Iterator<Item = &Response> {
    answer.responses.iter().filter_map(|one| one.response.as_ref())
}

/// The output format. The variants have no docs, so that clap's help stays short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Simple,
    Json,
    Table,
    Fields,
    Protobuf,
}

/// The destination and format of a command's output.
pub(crate) struct Output<'a> {
    pub(crate) stdout: &'a mut dyn io::Write,
    pub(crate) format: Format,
    pub(crate) hex: bool,
}

/// As in etcdctl, output that is not a single response has no protobuf form.
fn no_protobuf() -> io::Error {
    io::Error::other("protobuf is not supported as the output format of this command")
}

impl Output<'_> {
    fn protobuf(&mut self, message: &impl Message) -> io::Result<()> {
        self.stdout.write_all(&message.encode_to_vec())?;
        self.stdout.flush()
    }

    /// Prints many lines in few system calls. Standard output would need one for each line.
    fn buffered(
        &mut self,
        print: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(64 << 10, &mut *self.stdout);
        print(&mut out)?;
        out.flush()
    }

    fn json(&mut self, json: impl Display) -> io::Result<()> {
        writeln!(self.stdout, "{json}")
    }

    /// Prints a table. The simple format has only its rows, with commas between the cells.
    fn rows<const N: usize>(
        &mut self,
        heading: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) -> io::Result<()> {
        if self.format == Format::Table {
            return table::draw(self.stdout, heading, &Vec::from_iter(rows));
        }
        rows.into_iter().try_for_each(|cells| writeln!(self.stdout, "{}", cells.join(", ")))
    }

    pub(crate) fn put(&mut self, answer: &PutResponse) -> io::Result<()> {
        match self.format {
            Format::Simple => simple::put(self.stdout, answer, self.hex),
            Format::Json => self.json(json::put(answer)),
            Format::Table => table::put(self.stdout, answer),
            Format::Fields => fields::put(self.stdout, answer),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    pub(crate) fn get(&mut self, answer: &RangeResponse) -> io::Result<()> {
        let hex = self.hex;
        match self.format {
            Format::Simple => self.buffered(|out| simple::get(out, answer, hex)),
            Format::Json => self.json(json::get(answer)),
            Format::Table => self.buffered(|out| table::get(out, answer)),
            Format::Fields => self.buffered(|out| fields::get(out, answer)),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    /// For `--count-only`, which etcdctl supports only with `fields`.
    pub(crate) fn count(&mut self, answer: &RangeResponse) -> io::Result<()> {
        if self.format == Format::Simple {
            writeln!(self.stdout, "{}", answer.count)
        } else {
            self.get(answer)
        }
    }

    /// For `--print-value-only`.
    pub(crate) fn values(&mut self, answer: &RangeResponse) -> io::Result<()> {
        let hex = self.hex;
        if self.format == Format::Simple {
            self.buffered(|out| simple::values(out, answer, hex))
        } else {
            self.get(answer)
        }
    }

    pub(crate) fn del(&mut self, answer: &DeleteRangeResponse) -> io::Result<()> {
        let hex = self.hex;
        match self.format {
            Format::Simple => self.buffered(|out| simple::del(out, answer, hex)),
            Format::Json => self.json(json::del(answer)),
            Format::Table => self.buffered(|out| table::del(out, answer)),
            Format::Fields => self.buffered(|out| fields::del(out, answer)),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    pub(crate) fn txn(&mut self, answer: &TxnResponse) -> io::Result<()> {
        match self.format {
            Format::Simple | Format::Table => {
                writeln!(self.stdout, "{}", if answer.succeeded { "SUCCESS" } else { "FAILURE" })?;
            }
            Format::Fields => {
                fields::header(self.stdout, answer.header.as_ref())?;
                writeln!(self.stdout, "\"Succeeded\" : {}", answer.succeeded)?;
            }
            Format::Json => return self.json(json::txn(answer)),
            Format::Protobuf => return self.protobuf(answer),
        }
        for response in responses(answer) {
            if self.format != Format::Fields {
                writeln!(self.stdout)?;
            }
            match response {
                Response::ResponsePut(answer) => self.put(answer)?,
                Response::ResponseRange(answer) => self.get(answer)?,
                Response::ResponseDeleteRange(answer) => self.del(answer)?,
                Response::ResponseTxn(answer) => self.txn(answer)?,
            }
        }
        Ok(())
    }

    /// As in etcdctl, `table` falls back to the simple format. The same applies to leases.
    pub(crate) fn watch(&mut self, answer: &WatchResponse) -> io::Result<()> {
        let hex = self.hex;
        match self.format {
            Format::Simple | Format::Table => self.buffered(|out| simple::watch(out, answer, hex)),
            Format::Json => self.json(json::watch(answer)),
            Format::Fields => self.buffered(|out| fields::watch(out, answer)),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    pub(crate) fn lease_granted(&mut self, answer: &LeaseGrantResponse) -> io::Result<()> {
        let LeaseGrantResponse { id, ttl, .. } = answer;
        match self.format {
            Format::Simple | Format::Table => {
                writeln!(self.stdout, "lease {id:016x} granted with TTL({ttl}s)")
            }
            Format::Json => self.json(json::lease_granted(answer)),
            Format::Fields => fields::lease(self.stdout, answer.header.as_ref(), *id, *ttl),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    pub(crate) fn lease_renewed(&mut self, answer: &LeaseKeepAliveResponse) -> io::Result<()> {
        let LeaseKeepAliveResponse { id, ttl, .. } = answer;
        match self.format {
            Format::Simple | Format::Table => {
                writeln!(self.stdout, "lease {id:016x} keepalived with TTL({ttl})")
            }
            Format::Json => self.json(json::lease_renewed(answer)),
            Format::Fields => fields::lease(self.stdout, answer.header.as_ref(), *id, *ttl),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    pub(crate) fn lease_time_to_live(
        &mut self,
        answer: &LeaseTimeToLiveResponse,
        has_keys: bool,
    ) -> io::Result<()> {
        match self.format {
            Format::Simple | Format::Table => {
                simple::lease_time_to_live(self.stdout, answer, has_keys)
            }
            Format::Json => self.json(json::lease_time_to_live(answer)),
            Format::Fields => self.buffered(|out| fields::lease_time_to_live(out, answer)),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    pub(crate) fn leases(&mut self, answer: &LeaseLeasesResponse) -> io::Result<()> {
        match self.format {
            Format::Simple | Format::Table => self.buffered(|out| simple::leases(out, answer)),
            Format::Json => self.json(json::leases(answer)),
            Format::Fields => self.buffered(|out| fields::leases(out, answer)),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    /// Prints the status of each endpoint that responded.
    pub(crate) fn status(&mut self, rows: &[(String, StatusResponse)]) -> io::Result<()> {
        match self.format {
            Format::Simple | Format::Table => {
                self.rows(table::STATUS, rows.iter().map(text::status_cells))
            }
            Format::Json => self.json(json::array(rows, json::status)),
            Format::Fields => fields::status(self.stdout, rows),
            Format::Protobuf => Err(no_protobuf()),
        }
    }

    /// As in etcdctl, `table` falls back to the simple format.
    pub(crate) fn alarms(&mut self, answer: &AlarmResponse) -> io::Result<()> {
        match self.format {
            Format::Simple | Format::Table => simple::alarms(self.stdout, answer),
            Format::Json => self.json(json::alarms(answer)),
            Format::Fields => fields::alarms(self.stdout, answer),
            Format::Protobuf => self.protobuf(answer),
        }
    }

    /// Prints a backup summary as etcdutl does.
    pub(crate) fn backup(&mut self, summary: &BackupSummary) -> io::Result<()> {
        let BackupSummary { hash, revision, total_keys, total_size, version, .. } = summary;
        match self.format {
            Format::Simple | Format::Table => {
                let size = size(i64::try_from(*total_size).unwrap_or(i64::MAX));
                let cells = [
                    format!("{hash:x}"),
                    revision.to_string(),
                    total_keys.to_string(),
                    size,
                    version.clone(),
                ];
                self.rows(["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"], [cells])
            }
            Format::Json => json::line(
                self.stdout,
                &serde_json::json!({
                    "hash": hash,
                    "revision": revision,
                    "totalKey": total_keys,
                    "totalSize": total_size,
                    "version": version,
                }),
            ),
            Format::Protobuf => Err(no_protobuf()),
            Format::Fields => {
                writeln!(self.stdout, "\"Hash\" : {hash}\n\"Revision\" : {revision}")?;
                writeln!(self.stdout, "\"Keys\" : {total_keys}\n\"Size\" : {total_size}")
            }
        }
    }

    /// As in `etcdutl hashkv`.
    pub(crate) fn backup_hash(&mut self, hash: &BackupHash) -> io::Result<()> {
        let BackupHash { hash, hash_revision: revision, compact_revision: compact, .. } = hash;
        match self.format {
            Format::Json => writeln!(
                self.stdout,
                r#"{{"hash":{hash},"hashRevision":{revision},"compactRevision":{compact}}}"#
            ),
            Format::Simple | Format::Table => {
                let cells = [hash.to_string(), revision.to_string(), compact.to_string()];
                self.rows(["HASH", "HASH REVISION", "COMPACT REVISION"], [cells])
            }
            Format::Fields => writeln!(
                self.stdout,
                "\"Hash\" : {hash}\n\"Hash revision\" : {revision}\n\"Compact revision\" : {compact}"
            ),
            Format::Protobuf => Err(no_protobuf()),
        }
    }

    pub(crate) fn member_added(&mut self, added: &MemberAddResponse) -> io::Result<()> {
        let list = MemberListResponse { header: added.header, members: added.members.clone() };
        match self.format {
            Format::Json => self.json(json::members(&list, added.member.as_ref(), self.hex)),
            Format::Protobuf => self.protobuf(added),
            _ => self.members(&list, &[]),
        }
    }

    pub(crate) fn members(
        &mut self,
        answer: &MemberListResponse,
        witnesses: &[WitnessStatus],
    ) -> io::Result<()> {
        match self.format {
            Format::Simple | Format::Table => {
                let cells = |member| text::member_cells(member, witnesses);
                self.rows(table::MEMBER, answer.members.iter().map(cells))
            }
            Format::Json => self.json(json::members(answer, None, self.hex)),
            Format::Fields => fields::members(self.stdout, answer),
            Format::Protobuf => self.protobuf(answer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records each write.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl io::Write for Writes {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.push(bytes.to_vec());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn many_keys_are_printed_in_one_write() {
        let pair = KeyValue { key: "key".into(), ..KeyValue::default() };
        let answer = RangeResponse { kvs: vec![pair; 100], ..RangeResponse::default() };
        for format in [Format::Simple, Format::Table, Format::Fields] {
            let mut writes = Writes::default();
            Output { stdout: &mut writes, format, hex: false }.get(&answer).unwrap();
            let [text] = &writes.0[..] else { panic!("{format:?}: {} writes", writes.0.len()) };
            assert_eq!(str::from_utf8(text).unwrap().matches("key").count(), 100);
        }
    }

    #[test]
    fn a_failed_write_of_the_last_keys_is_reported() {
        let answer = RangeResponse { kvs: vec![KeyValue::default()], ..RangeResponse::default() };
        let mut full = &mut [0_u8; 0][..];
        let mut output = Output { stdout: &mut full, format: Format::Simple, hex: false };
        assert_eq!(output.get(&answer).unwrap_err().kind(), io::ErrorKind::WriteZero);
    }
}
