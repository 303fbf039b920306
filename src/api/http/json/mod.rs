//! Converts the messages of `Kv` to and from JSON, by their descriptors, so that a new field or operation needs no code
//! here. Unlike in protobuf's JSON mapping, bytes are text where possible, and integers are numbers.
//!
//! This file says which fields exist in JSON, and what they are called. The OpenAPI file is generated from the same rules.
//! A request passes `parser`, which limits its size, and `decoder`, which rejects whatever it does not understand. A
//! response passes `encoder`.

mod decoder;
mod encoder;
mod parser;

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumValueDescriptor, FieldDescriptor, MessageDescriptor, MethodDescriptor,
};

pub(super) use decoder::{decode, milliseconds};
pub(super) use encoder::{encode, opaque, text_or_base64};
pub(super) use parser::{cost, parse};

use crate::proto::DESCRIPTORS;

/// The fields for safe retries, which every write has. Over HTTP, the node sets them.
const RETRY_FIELDS: [&str; 3] = ["request_id", "known_revision", "known_revisions"];

/// Other fields that only make sense in gRPC. These are full names, so that a field with the same name in another
/// message stays visible.
const GRPC_FIELDS: [&str; 3] = [
    // A gRPC status code.
    "rushkv.v1.OperationError.code",
    // An HTTP scan returns a single page.
    "rushkv.v1.ScanRequest.message_timeout_ms",
    // One event carries a whole response.
    "rushkv.v1.WatchResponse.more",
];

/// Bytes that clients only pass back. They are in URL-safe Base64.
pub const OPAQUE: [&str; 2] = ["page_token", "position"];

/// Fields that responses omit if they are 0, false or empty.
pub const OPTIONAL: [&str; 7] =
    ["ttl_ms", "etag", "page_token", "position", "results_lost", "reset", "synced"];

/// Fields that the routes of single keys take from the URL, the body and the headers.
pub const NOT_PARAMETERS: [&str; 3] = ["key", "value", "precondition"];

/// Returns the descriptor of a gRPC method of RushKV. `path` has the form `/service/method`.
pub fn messages(path: &str) -> MethodDescriptor {
    find_method(path).expect("a test compares the methods with the descriptors")
}

fn find_method(path: &str) -> Option<MethodDescriptor> {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(DESCRIPTORS).expect("the generator has checked the descriptors")
    });
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = POOL.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

/// Returns the fields of a message that exist in JSON.
pub fn fields(message: &MessageDescriptor) -> impl Iterator<Item = FieldDescriptor> {
    message.fields().filter(|field| !is_hidden(field))
}

fn is_hidden(field: &FieldDescriptor) -> bool {
    RETRY_FIELDS.contains(&field.name()) || GRPC_FIELDS.contains(&field.full_name())
}

/// Returns `stale` for `CONSISTENCY_STALE`.
pub fn short_name(value: EnumValueDescriptor) -> String {
    // The name of each value starts with the words of the enum's name.
    let words = value.parent_enum().name().matches(char::is_uppercase).count();
    value.name().splitn(words + 1, '_').last().unwrap_or_default().to_lowercase()
}

/// Converts a generated message to one whose fields can be accessed by their descriptors.
fn dynamic(descriptor: &MessageDescriptor, message: &impl Message) -> DynamicMessage {
    DynamicMessage::decode(descriptor.clone(), Bytes::from(message.encode_to_vec()))
        .expect("the message has this descriptor")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, a field would appear in JSON after it has been renamed.
    #[test]
    fn each_hidden_field_exists() {
        let method = messages("/rushkv.v1.Kv/Get");
        for full_name in GRPC_FIELDS {
            let (message, name) = full_name.rsplit_once('.').unwrap();
            let message = method.parent_pool().get_message_by_name(message).unwrap();
            assert!(message.get_field_by_name(name).is_some(), "{full_name}");
            assert!(fields(&message).all(|field| field.name() != name), "{full_name}");
        }
    }

    #[test]
    fn a_write_has_no_fields_for_retries() {
        let delete = messages("/rushkv.v1.Kv/Delete").input();
        let names: Vec<String> = fields(&delete).map(|field| field.name().to_string()).collect();
        assert_eq!(names, ["key", "precondition"]);
    }
}
