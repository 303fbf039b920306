//! Compares the gRPC API with that of each release. This includes the calls between nodes.

use std::fs;

use prost::Message as _;
use prost_reflect::DescriptorPool;
use prost_types::FileDescriptorSet;

use super::{Promises, assert_kept, releases};

/// Names count as well as numbers, because generated code and JSON use them.
fn promises(descriptors: &[u8]) -> Promises {
    let pool = DescriptorPool::decode(descriptors).unwrap();
    let mut promises = Promises::new();
    for method in pool.services().flat_map(|service| Vec::from_iter(service.methods())) {
        let stream = |is_stream| if is_stream { "a stream of " } else { "" };
        promises.insert(format!(
            "{} takes {}{} and returns {}{}",
            method.full_name(),
            stream(method.is_client_streaming()),
            method.input().full_name(),
            stream(method.is_server_streaming()),
            method.output().full_name(),
        ));
    }
    for field in pool.all_messages().flat_map(|message| Vec::from_iter(message.fields())) {
        promises.insert(format!(
            "{} has the number {}, the type {:?}, the cardinality {:?} and the oneof {:?}",
            field.full_name(),
            field.number(),
            field.kind(),
            field.cardinality(),
            field.containing_oneof().as_ref().map(|oneof| oneof.name()),
        ));
    }
    for value in pool.all_enums().flat_map(|enumeration| Vec::from_iter(enumeration.values())) {
        promises.insert(format!("{} has the number {}", value.full_name(), value.number()));
    }
    promises
}

#[test]
fn each_released_call_and_field_is_unchanged() {
    let present = promises(rushkv::proto::DESCRIPTORS);
    for release in releases() {
        let file = release.join("api.pb");
        assert_kept(&file, &promises(&fs::read(&file).unwrap()), &present);
    }
}

#[test]
fn a_changed_field_is_noticed() {
    let changes: [fn(&mut prost_types::FieldDescriptorProto); 4] = [
        |field| field.number = Some(999),
        |field| field.name = Some("renamed".into()),
        |field| field.set_type(prost_types::field_descriptor_proto::Type::String),
        |field| field.set_label(prost_types::field_descriptor_proto::Label::Repeated),
    ];
    let released = promises(rushkv::proto::DESCRIPTORS);
    for change in changes {
        let mut set = FileDescriptorSet::decode(rushkv::proto::DESCRIPTORS).unwrap();
        let file = set.file.iter_mut().find(|file| file.name() == "rushkv/v1/kv.proto").unwrap();
        let put = file.message_type.iter_mut().find(|message| message.name() == "PutRequest").unwrap();
        change(&mut put.field[0]);
        assert_eq!(released.difference(&promises(&set.encode_to_vec())).count(), 1);
    }
}
