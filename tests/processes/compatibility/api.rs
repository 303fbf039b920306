//! Compares the gRPC API with that of each release. The calls between nodes count only for consecutive minor versions.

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

/// Leaves out what only nodes send to each other.
fn lasting_promises(descriptors: &[u8]) -> Promises {
    // Data directories contain these.
    const STORED: [&str; 5] = ["Bootstrap", "ClusterSettings", "Fence", "JoinIntent", "Member"];
    let mut set = FileDescriptorSet::decode(descriptors).unwrap();
    for file in &mut set.file {
        if ["rushkv/v1/peer.proto", "rushkv/v1/transport.proto"].contains(&file.name()) {
            file.service.clear();
            file.enum_type.clear();
            file.message_type.retain(|message| STORED.contains(&message.name()));
        }
    }
    promises(&set.encode_to_vec())
}

fn can_share_cluster(released: &str, present: &str) -> bool {
    let parse = |version: &str| -> Vec<u32> {
        version.split('.').take(2).map(|part| part.parse().unwrap()).collect()
    };
    let [released, present] = [released, present].map(parse);
    // The first release of a major version follows any release of the previous one.
    (released[0] == present[0] && released[1] + 1 >= present[1]) || present == [released[0] + 1, 0]
}

#[test]
fn the_calls_between_nodes_can_change_after_two_minor_versions() {
    assert!(can_share_cluster("0.1.0", "0.2.3") && !can_share_cluster("0.1.9", "0.3.0"));
    let lasting = lasting_promises(rushkv::proto::DESCRIPTORS);
    let has = |name| lasting.iter().any(|promise| promise.starts_with(name));
    assert!(has("rushkv.v1.Kv.Put") && has("rushkv.v1.Fence.") && !has("rushkv.v1.Peer.Call"));
}

#[test]
fn each_released_call_and_field_is_unchanged() {
    let present = promises(rushkv::proto::DESCRIPTORS);
    for release in releases() {
        let file = release.join("api.pb");
        let descriptors = fs::read(&file).unwrap();
        let version = release.file_name().unwrap().to_str().unwrap();
        let promised = match can_share_cluster(version, env!("CARGO_PKG_VERSION")) {
            true => promises(&descriptors),
            false => lasting_promises(&descriptors),
        };
        assert_kept(&file, &promised, &present);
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
