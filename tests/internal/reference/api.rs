//! Generates the page about the gRPC API. Services, messages and comments come from `proto/`.

use std::collections::HashMap;
use std::fmt::Write as _;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    MethodDescriptorProto, ServiceDescriptorProto,
};

use super::GENERATED;
use crate::proto::DESCRIPTORS;

const ABOUT: &str = "\
# gRPC API

Any node accepts these calls on its gRPC port (8080 by default). Failed calls return one of these [errors](errors.md). Keys
and values are bytes, which JSON tools such as `grpcurl` expect in Base64:

```bash
grpcurl -plaintext -d '{\"key\": \"dXNlcjox\"}' localhost:8080 rushkv.v1.Kv/Get
```

On a [secured cluster](../operations/security.md#connect-applications), use `-cacert ca.pem -H 'authorization: Bearer TOKEN'` instead of
`-plaintext`.

Nodes also serve [reflection](https://grpc.io/docs/guides/reflection/) and the
[health checks](https://grpc.io/docs/guides/health-checking/) of gRPC. On a secured cluster, reflection needs the token of
any user, and health checks need no token. For clients without reflection, `make proto` writes a descriptor set to
`proto/rushkv.pb`. To generate code for your language, use the files in `proto/`, as the [examples](../../examples/README.md) do.
";

/// The files that define the public API. The other files define calls between nodes, which may change at any time.
const FILES: [&str; 7] = [
    "rushkv/v1/kv.proto",
    "rushkv/v1/cluster.proto",
    "rushkv/v1/maintenance.proto",
    "rushkv/v1/users.proto",
    "rushkv/v1/usage.proto",
    "rushkv/v1/backup.proto",
    "rushkv.proto",
];

/// Field numbers from `descriptor.proto`. They appear in the paths that link comments to elements.
const MESSAGES: i32 = 4;
const ENUMS: i32 = 5;
const SERVICES: i32 = 6;
const SYNTAX: i32 = 12;
/// Field number of the methods in a service, the fields in a message, and the values in an enum.
const ITEMS: i32 = 2;

pub fn page() -> String {
    let set = FileDescriptorSet::decode(DESCRIPTORS).unwrap();
    let mut out = format!("{GENERATED}{ABOUT}");
    for name in FILES {
        let file = set.file.iter().find(|file| file.name() == name).unwrap();
        let comments = comments(file);
        for (index, service) in file.service.iter().enumerate() {
            add_service(file, service, index as i32, &comments, &mut out);
        }
        for (index, message) in file.message_type.iter().enumerate() {
            add_message(file, message, index as i32, &comments, &mut out);
        }
        for (index, one) in file.enum_type.iter().enumerate() {
            add_enum(one, index as i32, &comments, &mut out);
        }
    }
    out
}

type Comments = HashMap<Vec<i32>, String>;

/// Returns the comment for each element. Each paragraph of a comment is on one line.
fn comments(file: &FileDescriptorProto) -> Comments {
    let locations = &file.source_code_info.as_ref().expect("the descriptors contain comments").location;
    let text = |comment: &str| {
        let paragraphs = comment.split("\n\n").map(|paragraph| {
            paragraph.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
        });
        paragraphs.collect::<Vec<_>>().join("\n\n")
    };
    locations
        .iter()
        .filter_map(|location| Some((location.path.clone(), text(location.leading_comments.as_deref()?))))
        .collect()
}

fn add_service(
    file: &FileDescriptorProto,
    service: &ServiceDescriptorProto,
    index: i32,
    comments: &Comments,
    out: &mut String,
) {
    let _ = write!(out, "\n## `{}.{}`\n", file.package(), service.name());
    if let Some(comment) = comments.get([SYNTAX].as_slice()) {
        let _ = write!(out, "\n{comment}\n");
    }
    out.push_str("\n| call | request | response | description |\n|---|---|---|---|\n");
    for (at, method) in service.method.iter().enumerate() {
        let MethodDescriptorProto { client_streaming, server_streaming, .. } = method;
        let message = |name: &str, is_stream: &Option<bool>| {
            format!("{}{}", if *is_stream == Some(true) { "stream of " } else { "" }, link(name))
        };
        let request = message(method.input_type(), client_streaming);
        let response = message(method.output_type(), server_streaming);
        let comment = cell(comments, &[SERVICES, index, ITEMS, at as i32]);
        let _ = writeln!(out, "| `{}` | {request} | {response} | {comment} |", method.name());
    }
}

/// Returns the heading for a message. Messages of the Go version keep their package name, because `rushkv.v1` has
/// messages with the same names.
fn title(full_name: &str) -> &str {
    full_name.strip_prefix(".rushkv.v1.").unwrap_or(full_name.trim_start_matches('.'))
}

fn link(full_name: &str) -> String {
    let title = title(full_name);
    format!("[`{title}`](#{})", title.replace('.', "").to_lowercase())
}

fn add_message(
    file: &FileDescriptorProto,
    message: &DescriptorProto,
    index: i32,
    comments: &Comments,
    out: &mut String,
) {
    let _ = write!(out, "\n### `{}`\n\n", title(&format!(".{}.{}", file.package(), message.name())));
    if let Some(comment) = comments.get([MESSAGES, index].as_slice()) {
        let _ = write!(out, "{comment}\n\n");
    }
    if message.field.is_empty() {
        out.push_str("This message has no fields.\n");
        return;
    }
    out.push_str("| field | type | description |\n|---|---|---|\n");
    for (at, field) in message.field.iter().enumerate() {
        let choice = field.oneof_index.filter(|_| !field.proto3_optional());
        let choice =
            choice.map(|choice| format!("One of `{}`. ", message.oneof_decl[choice as usize].name()));
        let comment = cell(comments, &[MESSAGES, index, ITEMS, at as i32]);
        let _ = writeln!(
            out,
            "| `{}` | {} | {}{comment} |",
            field.name(),
            type_of(message, field),
            choice.unwrap_or_default()
        );
    }
}

fn add_enum(one: &EnumDescriptorProto, index: i32, comments: &Comments, out: &mut String) {
    let _ = write!(out, "\n### `{}`\n\n", one.name());
    if let Some(comment) = comments.get([ENUMS, index].as_slice()) {
        let _ = write!(out, "{comment}\n\n");
    }
    out.push_str("| value | description |\n|---|---|\n");
    for (at, value) in one.value.iter().enumerate() {
        let _ =
            writeln!(out, "| `{}` | {} |", value.name(), cell(comments, &[ENUMS, index, ITEMS, at as i32]));
    }
}

fn cell(comments: &Comments, path: &[i32]) -> String {
    comments.get(path).map(|text| text.replace("\n\n", " ").replace('|', "\\|")).unwrap_or_default()
}

fn type_of(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let one = match field.r#type() {
        Type::Message | Type::Enum => {
            let name = field.type_name().rsplit('.').next().unwrap();
            let entry = message.nested_type.iter().find(|nested| nested.name() == name);
            if let Some(entry) = entry.filter(|entry| entry.options.as_ref().is_some_and(|o| o.map_entry())) {
                let [key, value] = [0, 1].map(|at| type_of(message, &entry.field[at]));
                return format!("map of {key} to {value}");
            }
            link(field.type_name())
        }
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    if field.label() == Label::Repeated { format!("repeated {one}") } else { one }
}
