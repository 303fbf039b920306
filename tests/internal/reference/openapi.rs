//! Generates the OpenAPI file from the table of routes and the messages in `proto/`. `tests/library/api_http.rs` compares a
//! real node with it.

use prost_reflect::{EnumValueDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::api::http::json::{NOT_PARAMETERS, OPAQUE, OPTIONAL, fields, messages, short_name};
use crate::api::http::{REPEATABLE_METHODS, ROUTES, SINGLE_KEY_METHODS, rpc_methods};
use crate::error::TABLE;
use crate::limits::SCAN_MESSAGE_RECORDS;

const ABOUT: &str = "Reads and writes keys on any node; docs/guides/http.md has examples. In JSON, keys and values are text, or else \
    Base64 in a field whose name ends with _base64. The administrative calls under /v1/rpc/ use protobuf's JSON mapping instead. \
    Responses may get more fields. A secured cluster needs https and a token.";

pub fn file() -> String {
    let (mut paths, mut schemas) = (json!({}), Schemas::default());
    for (verb, path, name) in ROUTES {
        paths[path.replace('*', "")][verb.as_str().to_lowercase()] =
            schemas.operation(verb == "POST", path, name);
    }
    schemas.is_protobuf = true;
    for (name, method) in rpc_methods() {
        paths[format!("/v1/rpc/{name}")]["post"] = schemas.rpc(name, method.path);
    }
    let text = json!({"type": "string"});
    schemas.all.insert(
        "Error".into(),
        json!({
            "type": "object", "required": ["title", "detail", "reason", "happened"],
            "properties": {
                "title": text, "detail": text, "metadata": {"type": "object", "additionalProperties": text},
                "reason": {"type": "string", "enum": TABLE.map(|row| row.name)},
                "happened": {"type": "string", "enum": ["no", "unknown"], "description": "Whether a write took effect."},
            },
        }),
    );
    let file = json!({
        "openapi": "3.1.0",
        "info": {"title": "RushKV", "version": "1", "description": ABOUT},
        "servers": [{"url": "http://localhost:8080"}],
        "security": [{}, {"token": []}],
        "paths": paths,
        "components": {"schemas": schemas.all, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    });
    format!("{file:#}\n")
}

fn comment(file: &FileDescriptor, path: &[i32]) -> Option<String> {
    let locations = &file.file_descriptor_proto().source_code_info.as_ref()?.location;
    let text = locations.iter().find(|it| it.path == path)?.leading_comments.as_ref()?;
    Some(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn text_parameter(place: &str, name: &str, about: &str) -> Value {
    json!({"in": place, "name": name, "required": place == "path", "description": about, "schema": {"type": "string"}})
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn common_parameters() -> Vec<Value> {
    vec![
        text_parameter("query", "timeout", "Such as 2s. Except for watches, 10s by default."),
        text_parameter(
            "header",
            "RushKV-Cluster-Id",
            "Fail with 503 unless the node belongs to this cluster.",
        ),
    ]
}

fn responses(output: &Value) -> Value {
    json!({
        "200": {"description": "Success.", "content": {"application/json": {"schema": output}}},
        "default": {"description": "An error.", "content": {"application/problem+json": {"schema": reference("Error")}}},
    })
}

#[derive(Default)]
struct Schemas {
    all: Map<String, Value>,
    is_request: bool,
    /// Whether to follow protobuf's JSON mapping. No message has both forms.
    is_protobuf: bool,
}

impl Schemas {
    fn operation(&mut self, is_post: bool, path: &str, name: &str) -> Value {
        let method = messages(&format!("/rushkv.v1.Kv/{name}"));
        let (has_key, is_in_path) = (SINGLE_KEY_METHODS.contains(&name), path.ends_with('}'));
        let about = match name {
            "Get" => "Reads a value. If the key does not exist, the status is 404.".into(),
            "Scan" => "Returns one page of a range in key order. Continue until there is no page_token.".into(),
            "Watch" => "Streams the present records, then synced, and then each change once, or else a reset. The data of \
                        each server-sent event is a WatchResponse, and its id is the position. An event of the type \
                        problem ends the stream."
                .into(),
            _ => comment(&method.parent_file(), method.path()).unwrap(),
        };
        let mut operation = json!({"operationId": name, "description": about});
        if is_in_path {
            operation["operationId"] = format!("{name}ByPath").into();
        } else if is_post && name == "Count" {
            operation["operationId"] = "CountWithBody".into();
        }
        let mut parameters = common_parameters();
        let raw = json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}});
        self.is_request = true;
        if is_in_path {
            let about = "1 to 4096 bytes, percent-encoded. Clients and proxies rewrite .. and //, so use the route with the \
                         parameter key for keys that come from users.";
            parameters.push(text_parameter("path", "key", about));
        } else if has_key {
            parameters.push(text_parameter(
                "query",
                "key",
                "1 to 4096 bytes. Required, unless key_base64 is set.",
            ));
            parameters.push(text_parameter("query", "key_base64", "The key in URL-safe Base64."));
        }
        if has_key {
            parameters.extend([
                text_parameter(
                    "header",
                    "If-Match",
                    "Fail with 412 unless the key has this ETag. *: any ETag.",
                ),
                text_parameter(
                    "header",
                    "If-None-Match",
                    "*: write only if the key is absent. For reads, an ETag.",
                ),
            ]);
        }
        if is_post && !has_key {
            let content = json!({"application/json": {"schema": self.message(&method.input())}});
            operation["requestBody"] = json!({"required": true, "content": content});
        } else {
            let is_elsewhere =
                |it: &FieldDescriptor| it.is_list() || (has_key && NOT_PARAMETERS.contains(&it.name()));
            for (name, mut schema) in
                fields(&method.input()).filter(|it| !is_elsewhere(it)).flat_map(|it| self.field(&it))
            {
                match name.as_str() {
                    "limit" => {
                        schema = json!({"type": "integer", "minimum": 1, "maximum": SCAN_MESSAGE_RECORDS, "default": 100})
                    }
                    "delta" => schema["default"] = 1.into(),
                    _ => {}
                }
                parameters.push(json!({"in": "query", "name": name, "schema": schema}));
            }
        }
        self.is_request = false;
        let output = self.message(&method.output());
        let mut responses = responses(&output);
        let header = |about: &str| json!({"description": about, "schema": {"type": "string"}});
        match name {
            "Get" => {
                responses["304"] = json!({"description": "The key has the ETag in If-None-Match."});
                responses["200"]["content"] = raw.clone();
                responses["200"]["headers"] = json!({
                    "ETag": header("Identifies this value."),
                    "RushKV-Version": header("The number of puts and additions since the key was created."),
                    "RushKV-Create-Revision": header("The revision of the write that created the key."),
                    "RushKV-Mod-Revision": header("The revision of the last put or addition."),
                    "RushKV-TTL-Ms": header("Milliseconds until the key expires, if it does."),
                });
            }
            "Put" | "Add" | "Touch" => {
                responses["200"]["headers"]["ETag"] = header("The ETag after the write, if the key exists.")
            }
            "DeleteRange" => {
                responses["202"] = responses["200"].clone();
                responses["202"]["description"] = "Not complete yet. Repeat the call with its token.".into();
            }
            "Watch" => {
                responses["200"]["content"] = json!({"text/event-stream": {"schema": output}});
                parameters.push(text_parameter("header", "Last-Event-ID", "Takes the place of position."));
            }
            _ => {}
        }
        if REPEATABLE_METHODS.contains(&name) {
            parameters.extend([
                text_parameter(
                    "header",
                    "Idempotency-Key",
                    "Names this write, so that it acts once if it is repeated.",
                ),
                text_parameter(
                    "header",
                    "RushKV-Since",
                    "A token from an earlier response, the same in all attempts. Without it, a write with an \
                     Idempotency-Key fails with 428, and gets one.",
                ),
            ]);
            for status in ["200", "default"] {
                responses[status]["headers"]["RushKV-Since"] =
                    header("The token for later writes, if this one has an Idempotency-Key.");
            }
        }
        if name == "Put" {
            operation["requestBody"] = json!({"description": "The value, up to 1 MiB.", "content": raw});
        }
        (operation["parameters"], operation["responses"]) = (parameters.into(), responses);
        operation
    }

    /// Describes an administrative call. `name` has the form `Cluster/Info`.
    fn rpc(&mut self, name: &str, path: &str) -> Value {
        let method = messages(path);
        self.is_request = true;
        let input = self.message(&method.input());
        self.is_request = false;
        json!({
            "operationId": name.replace('/', ""),
            "description": comment(&method.parent_file(), method.path()).unwrap_or_default(),
            "tags": [method.parent_service().name()],
            "parameters": common_parameters(),
            "requestBody": {"content": {"application/json": {"schema": input}}},
            "responses": responses(&self.message(&method.output())),
        })
    }

    /// Adds the schema of a message, and returns a reference to it.
    fn message(&mut self, of: &MessageDescriptor) -> Value {
        let properties: Map<_, _> = fields(of).flat_map(|it| self.field(&it)).collect();
        let mut schema = json!({"type": "object", "properties": properties});
        if self.is_request {
            schema["additionalProperties"] = false.into();
        } else {
            let is_omitted = |it: &FieldDescriptor| it.kind() == Kind::Bytes || OPTIONAL.contains(&it.name());
            let is_optional =
                |it: &FieldDescriptor| it.supports_presence() || (!self.is_protobuf && is_omitted(it));
            schema["required"] =
                fields(of).filter(|it| !is_optional(it)).map(|it| it.name().to_string()).collect();
        }
        let mut about = Vec::from_iter(comment(&of.parent_file(), of.path()));
        // Protobuf represents an optional field as a choice of one.
        for choice in of.oneofs().filter(|choice| choice.fields().len() > 1) {
            let names: Vec<_> = choice.fields().map(|it| it.name().to_string()).collect();
            about.push(format!("Has exactly one of: {}.", names.join(", ")));
        }
        if !about.is_empty() {
            schema["description"] = about.join(" ").into();
        }
        self.all.insert(of.name().into(), schema);
        reference(of.name())
    }

    /// Returns the name and the schema for each spelling of a field.
    fn field(&mut self, field: &FieldDescriptor) -> Vec<(String, Value)> {
        let (name, list) =
            (field.name(), |it| if field.is_list() { json!({"type": "array", "items": it}) } else { it });
        let mut schema = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                json!({"type": "object", "additionalProperties": self.value(entry.map_entry_value_field().kind())})
            }
            kind => list(self.value(kind)),
        };
        if let Some(about) = comment(&field.parent_file(), field.path()) {
            schema["description"] = about.into();
        }
        let mut all = vec![(name.to_string(), schema)];
        if self.is_protobuf {
            return all;
        }
        if field.kind() == Kind::Bytes && !OPAQUE.contains(&name) {
            all.push((
                format!("{name}_base64"),
                list(json!({"type": "string", "contentEncoding": "base64"})),
            ));
        }
        if let Some(short) = name.strip_suffix("_ms").filter(|_| self.is_request) {
            all.push((
                short.into(),
                json!({"type": "string", "description": format!("Like {name}, with a unit: 30m.")}),
            ));
        }
        all
    }

    fn value(&mut self, kind: Kind) -> Value {
        match kind {
            Kind::Message(of) => self.message(&of),
            Kind::Bytes if self.is_protobuf => json!({"type": "string", "contentEncoding": "base64"}),
            Kind::Bytes | Kind::String => json!({"type": "string"}),
            Kind::Enum(of) => {
                let name = |value: EnumValueDescriptor| {
                    if self.is_protobuf { value.name().into() } else { short_name(value) }
                };
                json!({"type": "string", "enum": of.values().map(name).collect::<Value>()})
            }
            Kind::Bool => json!({"type": "boolean"}),
            Kind::Double => json!({"type": "number"}),
            Kind::Uint64 | Kind::Fixed64 if self.is_protobuf => json!({"type": "string", "format": "uint64"}),
            _ => json!({"type": "integer", "format": "int64"}),
        }
    }
}
