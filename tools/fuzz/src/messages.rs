//! Peer messages, and the store's commands that they carry.

use kontiki::{Bytes, codec, testing::decoders};
use kontiki_store::{PutRequest, Request, StoreCommand};

use crate::Target;

pub fn target() -> Target {
    let put = PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() };
    Target::new(vec![Request::Put(put).encode()], |input| {
        let bytes = Bytes::copy_from_slice(input);
        if let Ok(message) = codec::decode(bytes.clone()) {
            let mut encoded = Vec::new();
            codec::encode(&message, &mut encoded);
            assert_eq!(codec::decode(encoded.into()).unwrap(), message);
        }
        _ = codec::decode_extension(bytes.clone());
        _ = codec::decode_hashes(bytes.clone());
        _ = codec::decode_offer(bytes);
        StoreCommand::decode(input).is_ok()
    })
}

/// Handshakes, snapshot transfers and the frames of hosts.
pub fn connections() -> Target {
    let probe = b"kontiki\0\x03\x02".to_vec();
    // A header, and an item of an unknown type whose 40 bytes leave room for any known one.
    let host_frame = [&[1; 17][..], &[200, 40, 0, 0, 0], &[1; 40]].concat();
    Target::new(vec![probe, host_frame], |input| {
        let bytes = Bytes::copy_from_slice(input);
        decoders::is_handshake(bytes.clone())
            | decoders::is_transfer_message(bytes.clone())
            | decoders::is_host_frame(bytes)
    })
}
