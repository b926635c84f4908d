//! Reads a JSON request body and translates it to protobuf, within the memory budget.

use std::sync::Arc;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use prost::Message as _;
use prost_reflect::{
    DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor,
};
use serde_json::Value;
use tonic::Status;

use crate::{
    memory::clients::Share,
    net::grpc::{self, Request},
    state::{lanes::Lane, service::Service},
    status::{Failure, Refusal},
};

/// JSON may be this many times as large as the message limit.
const JSON_FACTOR: usize = 2;

/// Bodies up to this size are cheap whatever their content, and are translated on the network thread.
const SMALL_BYTES_MAX: usize = 4 << 10;

/// The memory of a list element as a `DynamicMessage`, which takes up to two B-tree nodes.
const ELEMENT_BYTES: usize = 2 << 10;

/// `serde_json` has the same limit for the fields that it does not skip.
const DEPTH_MAX: usize = 128;

/// Returns the messages in the body of `request`.
pub(super) async fn read(
    service: &Arc<Service>,
    share: &Share,
    method: &MethodDescriptor,
    request: Request,
) -> Result<Vec<Bytes>, Failure> {
    let limits = &service.settings.limits;
    let bytes_max = limits.message_bytes_max() * JSON_FACTOR;
    let length =
        request.headers().get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let text = grpc::read_all(request, length.unwrap_or(bytes_max).min(bytes_max), share).await?;
    translate(service, share, method, text).await
}

/// Returns the messages in `text`.
pub(super) async fn translate(
    service: &Arc<Service>,
    share: &Share,
    method: &MethodDescriptor,
    text: Bytes,
) -> Result<Vec<Bytes>, Failure> {
    let limits = &service.settings.limits;
    if text.len() <= SMALL_BYTES_MAX {
        return Ok(encode(method, &text)?);
    }
    let (list_max, refusal) = match method.name() {
        "Txn" => (limits.txn_ops_max, Refusal::TooManyOperations),
        _ => (usize::MAX, Refusal::RequestTooLarge),
    };
    let elements = count_elements(&text, list_max, limits.elements_max()).ok_or(refusal)?;
    let needed = JSON_FACTOR * text.len() + elements * ELEMENT_BYTES;
    let charge = share.take_holding(needed, text.len()).await?;
    let method = method.clone();
    let translated = service.run_on(Lane::Bulk, share.connection_id(), move |_, _| {
        let _charge = charge;
        Ok(encode(&method, &text)?)
    });
    translated.await
}

/// Counts top-level objects and array elements. An empty array counts as one element. Returns `None`
/// as soon as a limit is exceeded. Syntax errors are left to the parser, which stops at the first.
fn count_elements(text: &[u8], list_max: usize, total_max: usize) -> Option<usize> {
    // The length of each open array, and `None` for each open object.
    let mut open: Vec<Option<usize>> = Vec::new();
    let (mut bytes, mut total) = (text.iter(), 0);
    while let Some(byte) = bytes.next() {
        match (byte, open.last_mut()) {
            (b'"', _) => {
                while bytes.find(|byte| matches!(byte, b'"' | b'\\')) == Some(&b'\\') {
                    bytes.next();
                }
            }
            (b'{', parent) => {
                total += usize::from(parent.is_none());
                open.push(None);
            }
            (b'[', _) => {
                total += 1;
                open.push(Some(1));
            }
            (b',', Some(Some(length))) if list_max <= *length => return None,
            (b',', Some(Some(length))) => {
                total += 1;
                *length += 1;
            }
            (b'}' | b']', _) => drop(open.pop()),
            _ => {}
        }
        if total_max < total || DEPTH_MAX < open.len() {
            return None;
        }
    }
    Some(total)
}

/// Translates a sequence of JSON objects. As in etcd, unknown fields are ignored.
pub(super) fn encode(method: &MethodDescriptor, text: &[u8]) -> Result<Vec<Bytes>, Status> {
    encode_strictly(method, text).or_else(|status| {
        let text = without_line_breaks(&method.input(), text).ok_or(status)?;
        encode_strictly(method, text.as_bytes())
    })
}

/// Removes the line breaks from base64 fields, which `base64` inserts by default and Go ignores.
/// Returns `None` if there are none.
fn without_line_breaks(kind: &MessageDescriptor, text: &[u8]) -> Option<String> {
    fn strip(kind: &Kind, value: &mut Value) {
        match (kind, value) {
            (_, Value::Array(items)) => items.iter_mut().for_each(|item| strip(kind, item)),
            (Kind::Bytes, Value::String(text)) => text.retain(|it| !matches!(it, '\r' | '\n')),
            (Kind::Message(message), Value::Object(fields)) => {
                for (name, value) in fields {
                    let field = message
                        .get_field_by_json_name(name)
                        .or_else(|| message.get_field_by_name(name));
                    field.iter().for_each(|field| strip(&field.kind(), value));
                }
            }
            _ => {}
        }
    }
    text.windows(2).find(|pair| matches!(*pair, b"\\n" | b"\\r"))?;
    let values = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
    let stripped = values.map(|value| {
        let mut value = value.ok()?;
        strip(&Kind::Message(kind.clone()), &mut value);
        Some(value.to_string())
    });
    stripped.collect()
}

fn encode_strictly(method: &MethodDescriptor, text: &[u8]) -> Result<Vec<Bytes>, Status> {
    let text = if text.iter().all(u8::is_ascii_whitespace) { b"{}" } else { text };
    let mut reader = serde_json::Deserializer::from_slice(text);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut messages = Vec::new();
    loop {
        let message =
            DynamicMessage::deserialize_with_options(method.input(), &mut reader, &options)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
        messages.push(message.encode_to_vec().into());
        if reader.end().is_ok() {
            return Ok(messages);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_counted_outside_strings() {
        for (text, expected) in [
            (r#"{"a": 1, "b": {"c": 2}}"#, Some(1)),
            (r#"{"a": ["[,{\",,,", "\\", {}]}"#, Some(4)),
            (r#"{"a": [1, 2, 3, 4]}"#, None),
            (r#"{"a": [[1, 2], [1, 2]]}"#, None),
            ("{}{}{}{}{}", Some(5)),
            ("{}{}{}{}{}{}", None),
            ("]}\"\\", Some(0)),
        ] {
            assert_eq!(count_elements(text.as_bytes(), 3, 5), expected, "{text}");
        }
    }
}
