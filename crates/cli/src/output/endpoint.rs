//! The output of the `endpoint` command, with the columns and order of etcdctl 3.7.

use std::io::{self, Write as _};

use kontiki_server::proto::etcdserverpb::{HashKvResponse, StatusResponse};
use serde::Serialize;

use super::{Format, Output, fields, json, no_protobuf, table, text};

/// The result of one server's health check.
#[derive(Debug, Serialize)]
pub(crate) struct Health {
    pub(crate) endpoint: String,
    pub(crate) health: bool,
    pub(crate) took: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) error: String,
}

impl Output<'_> {
    pub(crate) fn health(&mut self, rows: &[Health]) -> io::Result<()> {
        match self.format {
            Format::Protobuf => Err(no_protobuf()),
            Format::Simple => rows.iter().try_for_each(|row| {
                let Health { endpoint, health, took, error } = row;
                if *health {
                    let words = "is healthy: successfully committed proposal: took =";
                    writeln!(self.stdout, "{endpoint} {words} {took}")
                } else {
                    let words = "is unhealthy: failed to commit proposal:";
                    writeln!(io::stderr(), "{endpoint} {words} {error}")
                }
            }),
            Format::Json => json::line(self.stdout, &rows),
            Format::Table => {
                let cells = |row: &Health| {
                    let Health { endpoint, health, took, error } = row;
                    [endpoint.clone(), health.to_string(), took.clone(), error.clone()]
                };
                self.rows(["ENDPOINT", "HEALTH", "TOOK", "ERROR"], rows.iter().map(cells))
            }
            Format::Fields => rows.iter().try_for_each(|row| {
                let Health { endpoint, health, took, error } = row;
                let endpoint = text::quoted(endpoint.as_bytes());
                writeln!(self.stdout, "\"Endpoint\" : {endpoint}\n\"Health\" : {health}")?;
                writeln!(self.stdout, "\"Took\" : {took}\n\"Error\" : {error}\n")
            }),
        }
    }

    pub(crate) fn endpoint_status(&mut self, rows: &[(String, StatusResponse)]) -> io::Result<()> {
        match self.format {
            Format::Protobuf => Err(no_protobuf()),
            Format::Simple | Format::Table => {
                let cells = rows.iter().map(text::status_cells).map(in_etcdctls_order);
                self.rows(in_etcdctls_order(table::STATUS), cells)
            }
            Format::Json => self.status(rows),
            Format::Fields => {
                rows.iter().try_for_each(|(endpoint, status)| self.status_fields(endpoint, status))
            }
        }
    }

    fn status_fields(&mut self, endpoint: &str, status: &StatusResponse) -> io::Result<()> {
        fields::header(self.stdout, status.header.as_ref())?;
        let quoted = |text: &str| text::quoted(text.as_bytes());
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        for (name, value) in [
            ("Version", quoted(&status.version)),
            ("StorageVersion", quoted(&status.storage_version)),
            ("DBSize", status.db_size.to_string()),
            ("DBSizeInUse", status.db_size_in_use.to_string()),
            ("DBSizeQuota", status.db_size_quota.to_string()),
            ("Leader", status.leader.to_string()),
            ("IsLearner", status.is_learner.to_string()),
            ("RaftIndex", status.raft_index.to_string()),
            ("RaftAppliedIndex", status.raft_applied_index.to_string()),
            ("Errors", format!("[{}]", status.errors.join(" "))),
            ("Endpoint", quoted(endpoint)),
            ("DowngradeTargetVersion", quoted(&downgrade.target_version)),
            ("DowngradeEnabled", downgrade.enabled.to_string()),
        ] {
            writeln!(self.stdout, "\"{name}\" : {value}")?;
        }
        writeln!(self.stdout)
    }

    pub(crate) fn hashes(&mut self, rows: &[(String, HashKvResponse)]) -> io::Result<()> {
        let cells = |(endpoint, answer): &(String, HashKvResponse)| {
            [endpoint.clone(), answer.hash.to_string(), answer.hash_revision.to_string()]
        };
        match self.format {
            Format::Protobuf => Err(no_protobuf()),
            Format::Simple | Format::Table => {
                self.rows(["ENDPOINT", "HASH", "HASH REVISION"], rows.iter().map(cells))
            }
            Format::Json => self.json(json::array(rows, json::hash)),
            Format::Fields => rows.iter().try_for_each(|(endpoint, answer)| {
                fields::header(self.stdout, answer.header.as_ref())?;
                let HashKvResponse { hash, hash_revision, .. } = answer;
                let endpoint = text::quoted(endpoint.as_bytes());
                writeln!(self.stdout, "\"Endpoint\" : {endpoint}\n\"Hash\" : {hash}")?;
                writeln!(self.stdout, "\"HashRevision\" : {hash_revision}\n")
            }),
        }
    }
}

/// Reorders the columns of `status`, which puts the newer ones last.
fn in_etcdctls_order<T>(columns: [T; 16]) -> [T; 16] {
    let [endpoint, id, version, size, leader, learner, term, index, applied, errors, rest @ ..] =
        columns;
    let [storage, in_use, unused, quota, target, enabled] = rest;
    [
        endpoint, id, version, storage, size, in_use, unused, quota, leader, learner, term, index,
        applied, errors, target, enabled,
    ]
}
