//! Turns the payload of a request into a message that is safe to decode: decompressed, within the
//! limits, and charged to the memory budget at its decoded size.

use std::io::Read as _;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use http::HeaderValue;
use tonic::{Code, Status};

use super::{CHARGED_BYTES_MIN, limits::Lists};
use crate::{
    config::settings::Limits,
    memory::clients::{Charge, Share},
    status::Failure,
};

/// Other tasks run after each step of decompression.
const STEP_BYTES: usize = 32 << 10;

/// Decoding overhead up to this is not charged. It covers every flat transaction by default.
const FREE_OVERHEAD_BYTES: usize = 128 << 10;

/// A message as it was received.
pub(super) struct Payload {
    pub(super) bytes: Bytes,
    pub(super) is_compressed: bool,
    pub(super) charge: Option<Charge>,
}

impl Payload {
    /// Whether decoding is cheap whatever the content.
    pub(super) fn is_small(&self) -> bool {
        !self.is_compressed && self.bytes.len() <= CHARGED_BYTES_MIN
    }

    /// Returns the message and its charge.
    ///
    /// While this waits for memory it holds no charge, which could deadlock, and no decompressed data.
    pub(super) async fn unpack(
        self,
        lists: Lists,
        limits: &Limits,
        share: &Share,
    ) -> Result<(Bytes, Option<Charge>), Failure> {
        let Self { bytes, is_compressed, mut charge } = self;
        let expand = async |bytes_max| {
            if is_compressed { inflate(&bytes, bytes_max).await } else { Ok(bytes.clone()) }
        };
        let bytes_max = limits.message_bytes_max();
        let message = match expand(CHARGED_BYTES_MIN).await {
            Err(status) if status.code() == Code::ResourceExhausted => {
                drop(charge.take());
                let charge = charge.insert(share.take_holding(bytes_max, bytes.len()).await?);
                let message = expand(bytes_max).await?;
                charge.shrink(message.len());
                message
            }
            message => message?,
        };
        let overhead = lists.check(&message, limits)?;
        if overhead <= FREE_OVERHEAD_BYTES {
            return Ok((message, charge));
        }
        let needed = message.len() + overhead;
        drop((message, charge));
        let charge = share.take_holding(needed, bytes.len()).await?;
        Ok((expand(bytes_max).await?, Some(charge)))
    }
}

/// Checks the `grpc-encoding` of a compressed message. Like etcd, we support only gzip.
pub(super) fn check_encoding(encoding: Option<&HeaderValue>) -> Result<(), Status> {
    match encoding.map_or(&b"identity"[..], HeaderValue::as_bytes) {
        b"gzip" => Ok(()),
        b"" | b"identity" => {
            Err(Status::internal("grpc: compressed flag set with identity or empty encoding"))
        }
        other => {
            let name = String::from_utf8_lossy(other);
            let text = format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
            Err(Status::unimplemented(text))
        }
    }
}

/// Decompresses a gzip stream, which is a sequence of members (RFC 1952, 2.2). `MultiGzDecoder`
/// would process any number of empty members without yielding.
async fn inflate(mut payload: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    loop {
        let mut member = GzDecoder::new(payload);
        while inflate_step(&mut member, &mut message, bytes_max)? {
            tokio::task::yield_now().await;
        }
        payload = member.into_inner();
        if payload.is_empty() {
            return Ok(message.into());
        }
        tokio::task::yield_now().await;
    }
}

/// Appends to `message`, and returns whether there may be more.
fn inflate_step(
    decoder: &mut GzDecoder<&[u8]>,
    message: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<bool, Status> {
    let step = (bytes_max - message.len()).saturating_add(1).min(STEP_BYTES);
    let read = decoder.take(step as u64).read_to_end(message).map_err(|error| {
        Status::internal(format!("grpc: failed to decompress the received message: {error}"))
    })?;
    if bytes_max < message.len() {
        let text =
            format!("grpc: received message after decompression larger than max {bytes_max}");
        return Err(Status::resource_exhausted(text));
    }
    Ok(read == step)
}
