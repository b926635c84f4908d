//! The questions that one host sends to all others, and their encoding.

use std::sync::Arc;

use kontiki_log::shared::{GroupId, HostId};

use crate::{
    codec::{DecodeError, Reader, put, put_bytes},
    multi::{GroupError, Placement},
};

/// Each question is idempotent, and its receiver keeps no state for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    Locate(GroupId),
    /// Moves the replicas of `lost` to the sender, which has state machines of these kinds.
    Replace {
        lost: HostId,
        kinds: Vec<Arc<str>>,
    },
    /// Checks that `host` is unused. If `is_confirmed`, also forgets it.
    Forget {
        host: HostId,
        is_confirmed: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The host has no information, or nothing left to do.
    Nothing,
    InProgress,
    Placed(Placement),
    Deleted,
    NoQuorum(GroupId),
    AlreadyPlaced(GroupId, HostId),
    UnknownKind(Arc<str>),
    Running,
    /// A replica is opening, so its members are not known yet.
    Opening(GroupId),
    /// This many groups remain, including the given one, and the host is moving none of them.
    Waiting(GroupId, u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The hosts that the sender knows, so that the receiver notices missing answers. The one that
    /// the question is about is listed only if it is healthy.
    pub(crate) peers: Vec<HostId>,
    pub(crate) finding: Finding,
}

/// The result of a survey.
pub(crate) struct Findings {
    pub(crate) found: Vec<Finding>,
    /// Set if a listed host has not answered.
    pub(crate) missing: Option<GroupError>,
}

impl Question {
    pub(crate) fn subject(&self) -> Option<HostId> {
        match *self {
            Self::Locate(_) => None,
            Self::Replace { lost: host, .. } | Self::Forget { host, .. } => Some(host),
        }
    }

    pub(super) fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::Locate(group) => put_all(buf, [1, group.0]),
            Self::Replace { lost, kinds } => {
                put_all(buf, [2, lost.0, kinds.len() as u64]);
                kinds.iter().for_each(|kind| put_bytes(buf, kind.as_bytes()));
            }
            Self::Forget { host, is_confirmed } => {
                put_all(buf, [3, host.0, (*is_confirmed).into()]);
            }
        }
    }

    /// Returns `None` for a question of a later version.
    pub(super) fn decode(reader: &mut Reader) -> Result<Option<Self>, DecodeError> {
        Ok(Some(match reader.number()? {
            1 => Self::Locate(GroupId(reader.number()?)),
            2 => Self::Replace { lost: host(reader)?, kinds: reader.list(Reader::text)? },
            3 => Self::Forget { host: host(reader)?, is_confirmed: reader.number()? != 0 },
            _ => return Ok(None),
        }))
    }
}

impl Answer {
    pub(super) fn encode(&self, buf: &mut Vec<u8>) {
        put_hosts(buf, &self.peers);
        match &self.finding {
            Finding::Nothing => put(buf, 0),
            Finding::InProgress => put(buf, 1),
            Finding::Placed(Placement { voters, learners, leader, witnesses }) => {
                put(buf, 2);
                [voters, learners, leader.as_slice(), witnesses]
                    .iter()
                    .for_each(|it| put_hosts(buf, it));
            }
            Finding::Deleted => put(buf, 3),
            Finding::NoQuorum(group) => put_all(buf, [4, group.0]),
            Finding::AlreadyPlaced(group, host) => put_all(buf, [5, group.0, host.0]),
            Finding::UnknownKind(kind) => {
                put(buf, 6);
                put_bytes(buf, kind.as_bytes());
            }
            Finding::Running => put(buf, 7),
            Finding::Opening(group) => put_all(buf, [8, group.0]),
            Finding::Waiting(group, count) => put_all(buf, [9, group.0, *count]),
        }
    }

    /// Returns `None` for a finding of a later version.
    pub(super) fn decode(reader: &mut Reader) -> Result<Option<Self>, DecodeError> {
        let peers = reader.list(host)?;
        let finding = match reader.number()? {
            0 => Finding::Nothing,
            1 => Finding::InProgress,
            2 => Finding::Placed(Placement {
                voters: reader.list(host)?,
                learners: reader.list(host)?,
                leader: reader.list(host)?.pop(),
                witnesses: reader.list(host)?,
            }),
            3 => Finding::Deleted,
            4 => Finding::NoQuorum(GroupId(reader.number()?)),
            5 => Finding::AlreadyPlaced(GroupId(reader.number()?), host(reader)?),
            6 => Finding::UnknownKind(reader.text()?),
            7 => Finding::Running,
            8 => Finding::Opening(GroupId(reader.number()?)),
            9 => Finding::Waiting(GroupId(reader.number()?), reader.number()?),
            _ => return Ok(None),
        };
        Ok(Some(Self { peers, finding }))
    }
}

fn put_all(buf: &mut Vec<u8>, numbers: impl IntoIterator<Item = u64>) {
    numbers.into_iter().for_each(|number| put(buf, number));
}

fn put_hosts(buf: &mut Vec<u8>, hosts: &[HostId]) {
    put(buf, hosts.len() as u64);
    put_all(buf, hosts.iter().map(|host| host.0));
}

fn host(reader: &mut Reader) -> Result<HostId, DecodeError> {
    reader.number().map(HostId)
}
