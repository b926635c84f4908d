//! Peer messages, and the store's commands that they carry.

use kontiki::{Bytes, codec};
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
