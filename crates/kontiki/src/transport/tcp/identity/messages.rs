//! The encoding of probes, claims and requests to join. `docs/internals/peer-protocol.md` specifies
//! it.

use std::sync::Arc;

use kontiki_raft::{NodeId, StoreId};

use crate::{
    codec::{DecodeError, Reader, put, put_bytes, put_membership, put_option},
    node_logic::lifecycle::{
        enroll::{Grant, JoinRequest},
        fence::Claim,
        report::{Details, Invitation, Report, State},
    },
};

const PROBE: u8 = 2;
const CLAIM: u8 = 3;
const JOIN: u8 = 4;

/// A handshake request that concerns the identity of either node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Inquiry {
    /// Requests a [`Report`].
    Probe,
    /// Has an empty response.
    Claim(Claim),
    /// Requests a [`Grant`].
    Join(JoinRequest),
}

impl Inquiry {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut buf = Vec::new();
        match self {
            Self::Probe => buf.push(PROBE),
            Self::Claim(Claim { cluster, address, store, token }) => {
                buf.push(CLAIM);
                put(&mut buf, *cluster);
                put_bytes(&mut buf, address.as_bytes());
                put_option(&mut buf, store.map(StoreId::get));
                put_option(&mut buf, *token);
            }
            Self::Join(JoinRequest { cluster, token, address, store, attempt, is_witness }) => {
                buf.push(JOIN);
                put(&mut buf, *cluster);
                put(&mut buf, *token);
                put_bytes(&mut buf, address.as_bytes());
                put(&mut buf, store.get());
                put(&mut buf, *attempt);
                buf.push(u8::from(*is_witness));
            }
        }
        buf
    }

    /// Decodes the request whose type is `tag`.
    pub(crate) fn decode(tag: u8, reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match tag {
            PROBE => Self::Probe,
            CLAIM => Self::Claim(Claim {
                cluster: reader.number()?,
                address: reader.text()?.to_string(),
                store: reader.option()?.map(StoreId),
                token: reader.option()?,
            }),
            JOIN => Self::Join(JoinRequest {
                cluster: reader.number()?,
                token: reader.number()?,
                address: reader.text()?,
                store: StoreId(reader.number()?),
                attempt: reader.number()?,
                is_witness: reader.bool()?,
            }),
            tag => return Err(DecodeError::Tag { what: "handshake request type", tag }),
        })
    }
}

pub(super) fn encode_report(report: &Report) -> Vec<u8> {
    let mut buf = Vec::new();
    put(&mut buf, report.store.get());
    put(&mut buf, report.incarnation);
    put_bytes(&mut buf, report.address.as_bytes());
    let (tag, number, invitation) = match &report.state {
        State::Empty { settings } => (0, settings, None),
        State::Joining { attempt } => (1, attempt, None),
        State::Member { cluster, invitation: None } => (2, cluster, None),
        State::Member { cluster, invitation } => (3, cluster, invitation.as_ref()),
    };
    buf.push(tag);
    put(&mut buf, *number);
    if let Some(Invitation { token, initial, current }) = invitation {
        put(&mut buf, *token);
        put_membership(&mut buf, initial);
        put_membership(&mut buf, current);
    }
    if let Some(Details { id, active, origin }) = &report.details {
        put(&mut buf, id.get());
        buf.push(u8::from(active.is_some()));
        if let Some(active) = active {
            put_membership(&mut buf, active);
        }
        buf.push(u8::from(origin.is_some()));
        if let Some(origin) = origin {
            put_bytes(&mut buf, origin);
        }
    }
    buf
}

/// Ignores trailing bytes, so that a later release can add fields.
pub(super) fn decode_report(mut reader: Reader) -> Result<Report, DecodeError> {
    let store = StoreId(reader.number()?);
    let incarnation = reader.number()?;
    let address = reader.text()?;
    let tag = reader.u8()?;
    let number = reader.number()?;
    let state = match tag {
        0 => State::Empty { settings: number },
        1 => State::Joining { attempt: number },
        2 => State::Member { cluster: number, invitation: None },
        3 => {
            let token = reader.number()?;
            let initial = Arc::new(reader.membership()?);
            let current = Arc::new(reader.membership()?);
            State::Member {
                cluster: number,
                invitation: Some(Invitation { token, initial, current }),
            }
        }
        tag => return Err(DecodeError::Tag { what: "node state", tag }),
    };
    let mut details = None;
    if !reader.0.is_empty() {
        let id = NodeId(reader.number()?);
        let active = if reader.bool()? { Some(Arc::new(reader.membership()?)) } else { None };
        let has_origin = !reader.0.is_empty() && reader.bool()?;
        let origin = if has_origin { Some(reader.bytes()?) } else { None };
        details = Some(Details { id, active, origin });
    }
    Ok(Report { store, incarnation, address, state, details })
}

pub(super) fn encode_grant(result: &Result<Grant, String>) -> Vec<u8> {
    let mut buf = vec![u8::from(result.is_ok())];
    match result {
        Ok(Grant { id, membership }) => {
            put(&mut buf, id.get());
            put_membership(&mut buf, membership);
        }
        Err(why) => put_bytes(&mut buf, why.as_bytes()),
    }
    buf
}

/// Ignores trailing bytes, so that a later release can add fields.
pub(super) fn decode_grant(mut reader: Reader) -> Result<Result<Grant, String>, DecodeError> {
    if !reader.bool()? {
        return Ok(Err(reader.text()?.to_string()));
    }
    Ok(Ok(Grant { id: NodeId(reader.number()?), membership: Arc::new(reader.membership()?) }))
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use kontiki_raft::{Bytes, Membership};

    use super::*;

    /// Also checks that truncated and corrupt encodings cause no panic.
    fn assert_round_trip<T: Debug + PartialEq>(
        value: &T,
        encoded: &[u8],
        decode: impl Fn(Reader) -> Result<T, DecodeError>,
    ) {
        let decode = |bytes: &[u8]| decode(Reader(Bytes::copy_from_slice(bytes)));
        assert_eq!(decode(encoded).unwrap(), *value);
        for len in 0..encoded.len() {
            decode(&encoded[..len]).unwrap_err();
        }
        for bit in 0..encoded.len() * 8 {
            let mut flipped = encoded.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            drop(decode(&flipped)); // it may well be another message
        }
    }

    #[test]
    fn all_messages_survive_their_encoding() {
        let store = StoreId(u64::MAX);
        let address: Arc<str> = "a:1".into();
        let claim =
            Claim { cluster: 1, address: address.to_string(), store: Some(store), token: Some(2) };
        let join = JoinRequest {
            cluster: 1,
            token: 2,
            address: address.clone(),
            store,
            attempt: 3,
            is_witness: true,
        };
        for inquiry in [Inquiry::Probe, Inquiry::Claim(claim), Inquiry::Join(join)] {
            assert_round_trip(&inquiry, &inquiry.encode(), |mut it| {
                Inquiry::decode(it.u8()?, &mut it)
            });
        }
        let initial = Arc::new(Membership::of_voters([(NodeId(1), "a:1")]));
        let current = Arc::new(Membership::of_voters([(NodeId(2), "b:1")]));
        for result in
            [Ok(Grant { id: NodeId(2), membership: current.clone() }), Err("no".to_owned())]
        {
            assert_round_trip(&result, &encode_grant(&result), decode_grant);
        }
        for state in [
            State::Empty { settings: 1 },
            State::Joining { attempt: 2 },
            State::Member { cluster: 3, invitation: None },
            State::Member {
                cluster: 3,
                invitation: Some(Invitation { token: 4, initial, current }),
            },
        ] {
            let report =
                Report { store, incarnation: 5, address: address.clone(), state, details: None };
            assert_round_trip(&report, &encode_report(&report), decode_report);
            for active in [None, Some(Arc::new(Membership::of_voters([(NodeId(6), "c:1")])))] {
                let with = |origin| {
                    let details = Details { id: NodeId(6), active: active.clone(), origin };
                    Report { details: Some(details), ..report.clone() }
                };
                // 0.1.5 sends and reads only this part.
                let mut released = encode_report(&with(None));
                released.pop();
                assert!(
                    released.starts_with(&encode_report(&report)),
                    "0.1.3 reads only that part"
                );
                assert_eq!(decode_report(Reader(released.clone().into())).unwrap(), with(None));
                for origin in [None, Some(Bytes::new()), Some(Bytes::from_static(&[7; 32]))] {
                    let detailed = with(origin);
                    let encoded = encode_report(&detailed);
                    assert!(encoded.starts_with(&released));
                    assert_eq!(decode_report(Reader(encoded.into())).unwrap(), detailed);
                }
            }
        }
    }
}
