//! Sends excessive input to every field of every request. The descriptors list the fields, so new ones are covered, too.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use rushkv::error::{EXCERPT_BYTES_MAX, Happened, Reason, from_status};
use rushkv::storage::Kind;
use rushkv_fake::Encoded;
use rushkv_testkit::in_process::TestNode;
use tonic::{Request, Status};

/// A field of a request, with the numbers of the fields that lead to it.
struct Field {
    method: String,
    path: Vec<u32>,
    descriptor: FieldDescriptorProto,
}

fn fields_of_all_requests() -> Vec<Field> {
    let files = FileDescriptorSet::decode(rushkv::proto::DESCRIPTORS).unwrap().file;
    let mut messages: BTreeMap<String, &DescriptorProto> = BTreeMap::new();
    let mut unvisited = Vec::new();
    for file in &files {
        messages
            .extend(file.message_type.iter().map(|it| (format!(".{}.{}", file.package(), it.name()), it)));
        for service in &file.service {
            let path = |name: &str| format!("/{}.{}/{name}", file.package(), service.name());
            unvisited.extend(service.method.iter().map(|it| (path(it.name()), Vec::new(), it.input_type())));
        }
    }
    let mut fields = Vec::new();
    while let Some((method, outer, name)) = unvisited.pop() {
        // Only numbers and the entries of maps have no descriptor here.
        for descriptor in messages.get(name).iter().flat_map(|message| &message.field) {
            let path = [&outer[..], &[descriptor.number().unsigned_abs()]].concat();
            unvisited.push((method.clone(), path.clone(), descriptor.type_name()));
            fields.push(Field { method: method.clone(), path, descriptor: descriptor.clone() });
        }
    }
    fields
}

/// Encodes a message in which the field at `path` has this content.
fn nest(path: &[u32], content: &[u8]) -> Vec<u8> {
    path.iter().rev().fold(content.to_vec(), |inner, number| {
        let mut outer = Vec::new();
        encode_key(*number, WireType::LengthDelimited, &mut outer);
        encode_varint(inner.len() as u64, &mut outer);
        [outer, inner].concat()
    })
}

async fn call(node: &TestNode, method: &str, mut request: Request<Vec<u8>>) -> Result<bytes::Bytes, Status> {
    let mut client = tonic::client::Grpc::new(node.channel().await);
    client.ready().await.unwrap();
    // A join waits until its deadline, which must not end the call on this side.
    if method.ends_with("/Join") {
        request.set_timeout(Duration::from_secs(2));
    }
    client.unary(request, method.parse().unwrap(), Encoded).await.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_list_is_limited_before_it_is_decoded() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), Kind::Fjall).await;
    let lists = fields_of_all_requests().into_iter().filter(|it| it.descriptor.label() == Label::Repeated);
    for Field { method, path, descriptor } in lists {
        let (outer, own) = path.split_at(path.len() - 1);
        let items = match descriptor.r#type() {
            Type::Message | Type::String | Type::Bytes => nest(own, b"").repeat(33_000),
            _ => nest(own, &vec![0; 33_000]),
        };
        // With the malformed end, prost would reject the request for another reason.
        let request = [nest(outer, &items), vec![0xff]].concat();
        let status = call(&node, &method, Request::new(request)).await.unwrap_err();
        assert!(status.message().contains(" 33000 "), "{method}: {}: {status:?}", descriptor.name());
        assert_eq!(from_status(&status, Happened::No).reason, Reason::TooLarge);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_repeat_little_of_any_input() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), Kind::Fjall).await;
    let long = |bytes: usize| "x".repeat(bytes);
    let mut requests = Vec::new();
    for Field { method, path, descriptor } in fields_of_all_requests() {
        let forms: &[&str] = match (descriptor.r#type(), descriptor.name()) {
            (Type::String, "change") => {
                &["@", "leave @", "join @", "set @=1", "set replicas=@", "set weight @=@"]
            }
            (Type::String, "id") => &["@", "leave/@/0", "join/@/0"],
            (Type::String, "address") => &["@", "@:1", "h:@", "[@]:1", "[::1]@"],
            // The other calls must not find their keys below a full quota, which their errors would name.
            (Type::String, "prefix") => &["quota/@"],
            (Type::String | Type::Bytes, _) => &["@"],
            _ => &[],
        };
        for text in forms.iter().flat_map(|form| [200, 2000].map(|bytes| form.replace('@', &long(bytes)))) {
            let mut request = Request::new(nest(&path, text.as_bytes()));
            // A valid watch only ends at its deadline.
            if method.ends_with("/Watch") {
                request.set_timeout(std::time::Duration::from_secs(2));
            }
            requests.push((method.clone(), request));
        }
    }
    let setting = [nest(&[1], b"replicas"), nest(&[2], long(200).as_bytes())].concat();
    requests.push(("/rushkv.v1.Maintenance/ChangeSetting".into(), Request::new(setting)));
    for path in [format!("/{}", long(200)), format!("/rushkv.v1.Kv/{}", long(200))] {
        requests.push((path, Request::new(Vec::new())));
    }
    let reflection = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    requests.extend(
        [3, 4].map(|number| (reflection.into(), Request::new(nest(&[number], long(200).as_bytes())))),
    );
    for header in ["grpc-encoding", rushkv::transport::CLUSTER, rushkv::transport::NODE] {
        for method in ["/rushkv.v1.Kv/Get", "/rushkv.v1.Peer/Call", "/grpc.health.v1.Health/Check"] {
            let mut request = Request::new(Vec::new());
            request.metadata_mut().insert(header, long(200).parse().unwrap());
            requests.push((method.into(), request));
        }
    }
    let calls = requests.into_iter().map(|(method, request)| async {
        let (method, input) = (method, request.get_ref().escape_ascii().to_string());
        let output = match call(&node, &method, request).await {
            // These responses contain errors. Others may return data.
            Ok(response) if method.starts_with("/rushkv.RushKV/") || method.ends_with("/PlanChange") => {
                response.into()
            }
            Ok(_) => Vec::new(),
            Err(status) => [status.message().as_bytes(), status.details()].concat(),
        };
        let output = String::from_utf8_lossy(&output).into_owned();
        output
            .contains(&long(EXCERPT_BYTES_MAX + 1))
            .then(|| format!("{method:.60}: {input:.30}: {output:.400}"))
    });
    let wrong: Vec<String> = futures_util::future::join_all(calls).await.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    node.stop().await;
}
