//! Tests the HTTP API of a real node, and holds it to `docs/reference/openapi.json`.

use std::collections::BTreeSet;
use std::path::Path;

use rushkv::access::{Lifetime, METHODS, Right};
use rushkv::storage::Kind;
use rushkv_testkit::http::{Http, Reply};
use rushkv_testkit::in_process::ENGINES;
use serde_json::{Value, json};

use crate::api_txn::start;

/// A client that compares each exchange with the OpenAPI file.
struct Checked {
    http: Http,
    file: Value,
    succeeded: BTreeSet<String>,
}

impl Checked {
    fn new(http: Http) -> Checked {
        let file = serde_json::from_str(include_str!("../../docs/reference/openapi.json")).unwrap();
        Checked { http, file, succeeded: BTreeSet::new() }
    }

    fn validate(&self, value: &Value, schema: &Value) {
        if let Some(path) = schema["$ref"].as_str() {
            return self.validate(value, self.file.pointer(&path[1..]).unwrap());
        }
        match (schema["type"].as_str(), value) {
            (Some("object"), Value::Object(fields)) => {
                let mut required = schema["required"].as_array().into_iter().flatten();
                assert!(required.all(|name| fields.contains_key(name.as_str().unwrap())), "{value}");
                for (name, field) in fields {
                    self.validate(
                        field,
                        schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]),
                    );
                }
            }
            (Some("array"), Value::Array(items)) => {
                items.iter().for_each(|it| self.validate(it, &schema["items"]))
            }
            (Some("string"), Value::String(_)) => {
                assert!(schema["enum"].as_array().is_none_or(|it| it.contains(value)))
            }
            (Some("integer" | "number"), Value::Number(_)) | (Some("boolean"), Value::Bool(_)) => {}
            _ => panic!("{value} does not match {schema}"),
        }
    }

    async fn call(&mut self, status: u16, head: &str, body: impl AsRef<[u8]>) -> Reply {
        let reply = self.http.call(head, &body).await;
        assert_eq!(
            (reply.status, reply.header("x-content-type-options")),
            (status, "nosniff"),
            "{head:.99}: {reply:?}"
        );
        let mut words = head.split(['?', '&', '\n']);
        let (verb, path) = words.next().unwrap().split_once(' ').unwrap();
        let route = match path.match_indices('/').nth(2) {
            Some((at, _)) if !path.starts_with("/v1/rpc/") => format!("{}/{{key}}", &path[..at]),
            _ => path.into(),
        };
        let operation = &self.file["paths"][route][verb.to_lowercase()];
        let response =
            operation["responses"].get(status.to_string()).unwrap_or(&operation["responses"]["default"]);
        let schema = &response["content"][reply.header("content-type")]["schema"];
        if status != 304 && schema["format"] != "binary" {
            self.validate(&reply.json(), schema);
        }
        if status == 200 {
            for name in words.map(|it| it.split(['=', ':']).next().unwrap()) {
                assert!(
                    operation["parameters"].as_array().unwrap().iter().any(|it| it["name"] == name),
                    "{name}"
                );
            }
            if let Some(content) = operation["requestBody"]["content"].get("application/json") {
                self.validate(&serde_json::from_slice(body.as_ref()).unwrap(), &content["schema"]);
            }
            self.succeeded.insert(operation["operationId"].to_string());
        }
        reply
    }

    async fn post(&mut self, route: &str, body: Value) -> Value {
        self.call(200, &format!("POST /v1/{route}"), body.to_string()).await.json()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_routes_work_as_described() {
    for (engine, is_http2) in ENGINES.into_iter().zip([false, true]) {
        let (_dir, node, grpc) = start(engine).await;
        let mut api = Checked::new(Http::new(node.grpc, is_http2));
        let created = api.call(200, "PUT /v1/kv/a//b+%2F%ff?ttl=30m\nIf-None-Match: *", b"\0\xff").await;
        let record = grpc.get(&b"a//b+/\xff"[..]).await.unwrap().unwrap();
        let (key, etag) = ("/v1/kv/a//b+/%FF", format!("\"{}\"", record.etag));
        let read = api.call(200, &format!("GET {key}?consistency=stale"), "").await;
        assert_eq!(
            (&read.body[..], read.header("etag"), created.header("etag")),
            (&b"\0\xff"[..], &*etag, &*etag)
        );
        assert!(read.header("rushkv-ttl-ms").parse::<u64>().unwrap() > 1_700_000);
        assert_eq!(api.http.call(&format!("HEAD {key}"), "").await.header("content-length"), "2");
        api.call(304, &format!("GET {key}\nIf-None-Match: \"1-9\", {etag}"), "").await;
        api.call(412, &format!("PUT {key}\nIf-None-Match: *"), "").await;
        let changed =
            api.call(200, &format!("PUT {key}?keep_ttl=true\nIf-Match: {etag}"), vec![7; 1 << 20]).await;
        assert_eq!(api.call(200, &format!("GET {key}"), "").await.body.len(), 1 << 20);
        for verb in ["PUT", "GET", "DELETE"] {
            api.call(412, &format!("{verb} {key}\nIf-Match: {etag}"), "").await;
        }
        api.call(200, &format!("DELETE {key}\nIf-Match: {}", changed.header("etag")), "").await;
        assert_eq!(api.call(404, &format!("GET {key}"), "").await.json()["reason"], "NOT_FOUND");
        api.call(200, &format!("PUT /v1/kv/{}", "%ff".repeat(4096)), "").await;
        for (query, sum) in [("", 1), ("?delta=0", 1), ("?delta=-3", -2)] {
            assert_eq!(api.call(200, &format!("POST /v1/add/n{query}"), "").await.json()["value"], sum);
        }
        assert_eq!(api.call(200, "POST /v1/touch/n?ttl=1h", "").await.json()["existed"], true);
        let dotted = "?key=s%2F..%2F%2Fn+%2B%ff";
        api.call(200, &format!("PUT /v1/value{dotted}"), "4").await;
        api.call(200, &format!("POST /v1/add{dotted}"), "").await;
        api.call(200, &format!("POST /v1/touch{dotted}&ttl=1h"), "").await;
        assert_eq!(api.call(200, &format!("GET /v1/value{dotted}"), "").await.body, "5");
        assert!(grpc.exists(&b"s/..//n +\xff"[..]).await.unwrap());
        assert_eq!(api.call(200, &format!("DELETE /v1/value{dotted}"), "").await.json()["existed"], true);

        let mut watch = api.http.events("GET /v1/watch?prefix=%7Bt%7D").await;
        assert_eq!(watch.next().await["synced"], true);
        let puts = json!([
            {"put": {"key": "{t}1", "value": "é\n\nid: x"}}, {"put": {"key_base64": "e3R9/w==", "value_base64": "AA=="}},
            {"put": {"key": "n", "precondition": {"absent": true}}},
        ]);
        let written = api.post("batch-write", json!({"operations": puts})).await;
        assert_eq!(written["outcomes"][2]["error"]["reason"], "PRECONDITION_FAILED");
        let first = api.call(200, "GET /v1/kv?prefix=%7Bt%7D&limit=1", "").await.json();
        let next = format!("GET /v1/kv?prefix=%7Bt%7D&page_token={}", first["page_token"].as_str().unwrap());
        let last = api.call(200, &next, "").await.json();
        assert_eq!((&last["records"][0]["value_base64"], last.get("page_token")), (&json!("AA=="), None));
        let found = api.post("batch-get", json!({"keys": ["{t}1", "none"]})).await;
        assert_eq!(found["results"], json!([{"record": first["records"][0]}, {"not_found": true}]));
        assert_eq!(watch.next().await["events"][0]["record"]["value"], "é\n\nid: x");
        let snapshot = api.post("snapshot", json!({"ranges": [{"prefix": "{t}"}]})).await;
        let snapshot = snapshot["snapshot"].as_str().unwrap();
        let txn = json!({
            "conditions": [{"key": "{t}2", "exists": false}],
            "then": [{"delete": {"key": "{t}1", "precondition": {"etag": first["records"][0]["etag"]}}}, {"add": {"key": "{t}2"}}],
            "otherwise": [{"get": {"key": "{t}1"}}, {"scan": {"prefix": "{t}"}}],
        });
        for succeeded in [true, false] {
            assert_eq!(api.post("txn", txn.clone()).await["succeeded"], succeeded);
        }
        api.post("txn", json!({"then": [{"get": {"key": "only-read"}}]})).await;
        let old = api.call(200, &format!("GET /v1/kv?prefix=%7Bt%7D&snapshot={snapshot}"), "").await.json();
        assert_eq!(old["records"][0], first["records"][0]);
        let get_deleted = format!("GET /v1/value?key=%7Bt%7D1&snapshot={snapshot}");
        api.call(200, &get_deleted, "").await;
        api.call(200, &format!("DELETE /v1/snapshot?snapshot={snapshot}"), "").await;
        api.call(410, &get_deleted, "").await;
        api.call(400, "GET /v1/kv?prefix=%7Bt%7D&snapshot=", "").await;
        for key in ["range/a/1", "range/b"] {
            api.call(200, &format!("PUT /v1/kv/{key}"), "v").await;
        }
        let counted = api.call(200, "GET /v1/count?prefix=range/&separator=/", "").await.json();
        assert_eq!(counted["prefixes"][1], json!({"prefix": "range/a/", "key_count": 1, "data_bytes": 10}));
        assert_eq!(api.post("count", json!({"prefix": "range/", "separator": "/"})).await, counted);
        let begun = api.call(202, "POST /v1/delete-range?prefix=range/", "").await.json();
        let mut next = json!({"prefix": "range/", "page_token": begun["page_token"]});
        let deleted = loop {
            let step = api.http.call("POST /v1/delete-range", next.to_string()).await;
            match step.status {
                202 => next["page_token"] = step.json()["page_token"].clone(),
                _ => break api.post("delete-range", next).await,
            }
        };
        assert_eq!(deleted, json!({"deleted": 2}));
        api.call(400, "POST /v1/delete-range?prefix=", "").await;
        let mut watch =
            api.http.events(&format!("GET /v1/watch?prefix=%7Bt%7D\nLast-Event-ID: {}", watch.last_id)).await;
        let missed = watch.next().await;
        assert_eq!(missed["events"][1]["record"]["value"], "1");
        assert_eq!(
            [0, 1, 2].map(|at| missed["events"][at]["kind"].as_str()),
            [Some("delete"), Some("put"), None]
        );
        api.validate(&missed, &api.file["components"]["schemas"]["WatchResponse"]);
        assert_eq!(
            api.succeeded.len() + 1,
            api.file.to_string().matches("operationId").count()
                - api.file.to_string().matches("\"tags\"").count(),
            "test the new route"
        );
        drop((api, grpc));
        let (last, ()) = tokio::join!(async move { watch.next().await }, node.stop());
        assert_eq!(last["reason"], "SHUTTING_DOWN");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_write_acts_once() {
    let (_dir, node, _) = start(Kind::Fjall).await;
    let mut api = Checked::new(Http::new(node.grpc, false));
    let adds = Vec::from_iter((0..20).map(|key| json!({"add": {"key": format!("n/{key}"), "delta": 1}})));
    let writes = [
        ("POST /v1/add?key=n/0", String::new()),
        ("POST /v1/batch-write", json!({"operations": adds}).to_string()),
        ("POST /v1/txn", json!({"then": adds[..4]}).to_string()),
    ];
    let mut token = String::new();
    for (key, (route, body)) in writes.iter().enumerate() {
        let head = format!("{route}\nIdempotency-Key: {key}");
        token = api.call(428, &head, body).await.header("rushkv-since").into();
        let head = format!("{head}\nRushKV-Since: {token}");
        let first = api.call(200, &head, body).await;
        assert_eq!(api.call(200, &head, body).await.json(), first.json());
        token = first.header("rushkv-since").into();
    }
    // The token of the last response serves any key, without another round trip.
    for (key, sum) in [(0, 4), (3, 3), (19, 2)] {
        let head = format!("POST /v1/add?key=n/{key}\nIdempotency-Key: next {key}\nRushKV-Since: {token}");
        assert_eq!(api.call(200, &head, "").await.json()["value"], sum);
    }
    let other_write = format!("POST /v1/add?key=n/0&delta=2\nIdempotency-Key: 0\nRushKV-Since: {token}");
    api.call(400, &other_write, "").await;
    drop(api);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_and_foreign_pages_are_refused_without_an_effect() {
    let (_dir, node, _) = start(Kind::Fjall).await;
    let mut api = Checked::new(Http::new(node.grpc, false));
    let (many, deep) = (format!(r#"{{"keys":[{}0]}}"#, "0,".repeat(40_000)), "[".repeat(1000));
    let mut details = String::new();
    for (status, head, body) in [
        (400, "PUT /v1/value", ""),
        (400, "PUT /v1/value?key=", ""),
        (400, "PUT /v1/value?key=k&key_base64=aw==", ""),
        (400, "PUT /v1/kv/k?key=other", ""),
        (400, "POST /v1/add?key=k", r#"{"key":"other"}"#),
        (400, "PUT /v1/kv/k?tll=1s", ""),
        (400, "PUT /v1/kv/k?ttl=0", ""),
        (400, "PUT /v1/kv/k?ttl=", ""),
        (400, "PUT /v1/kv/k?ttl=1&ttl=2", ""),
        (400, "PUT /v1/kv/k?ttl=1&ttl_ms=2", ""),
        (400, "PUT /v1/kv/k?value=v", ""),
        (400, "PUT /v1/kv/k?timeout=soon", ""),
        (400, "PUT /v1/kv/k\nIf-Match: ", ""),
        (412, "PUT /v1/kv/k\nIf-Match: *", ""),
        (400, "PUT /v1/kv/k\nIf-Match: \"42-3\"", ""),
        (400, "PUT /v1/kv/k\nContent-Encoding: gzip", ""),
        (400, "DELETE /v1/kv/k", r#"{"precondition":{"version":1}}"#),
        (400, "POST /v1/add/k", "5"),
        (400, "POST /v1/add/k\nX-Idempotency-Key: 1", ""),
        (400, "POST /v1/add/k\nIdempotency-Key: ", ""),
        (400, "POST /v1/add/k\nRushKV-Since: AAAA", ""),
        (400, "POST /v1/add/k\nIdempotency-Key: 1\nRushKV-Since: AAAAAAAA", ""),
        (400, "POST /v1/delete-range\nIdempotency-Key: 1", r#"{"prefix":"k"}"#),
        (428, "POST /v1/add/k\nIdempotency-Key: 1", ""),
        (400, "POST /v1/txn", r#"{"then":[{"get":{"key":"k","consistency":"stale"}}]}"#),
        (400, "POST /v1/add/k?delta=1.5", ""),
        (400, "PUT /v1/kv/k\nTransfer-Encoding: gzip, chunked", "v"),
        (400, "GET /v1/watch?key=", ""),
        (400, "GET /v1/kv?limit=0", ""),
        (400, "GET /v1/kv?consistency=fast", ""),
        (400, "GET /v1/watch\nLast-Event-ID: !", ""),
        (400, "POST /v1/txn\nIf-Match: \"0000000000000101\"", ""),
        (400, "POST /v1/txn", ""),
        (
            400,
            "POST /v1/txn",
            r#"{"conditions":[{"key":"k","exists":true}],"conditions":[],"then":[{"put":{"key":"k"}}]}"#,
        ),
        (400, "POST /v1/txn", r#"{"then":[{"put":{"key":"k","value":{"a":1}}}]}"#),
        (400, "POST /v1/txn", r#"{"then":[{"put":{"key":"k"},"delete":{"key":"k"}}]}"#),
        (400, "POST /v1/txn", r#"{"then":[{"put":{"key":"k","precondition":null}}]}"#),
        (400, "POST /v1/batch-write", r#"{"request_id":"0123456789abcdef"}"#),
        (400, "POST /v1/batch-get", &deep),
        (413, "POST /v1/batch-get", &many),
        (403, "PUT /v1/kv/k\nOrigin: http://evil.example", ""),
        (403, "PUT /v1/kv/k\nOrigin: http://127.0.0.1:1", ""),
        (403, "PUT /v1/kv/k\nOrigin: null", ""),
        (403, "GET /v1/kv/k\nUpgrade-Insecure-Requests: 1", ""),
        (403, "GET /v1/kv/k\nReferer: http://evil.example/page", ""),
        (403, "GET /v1/kv/k\nSec-Fetch-Site: same-site", ""),
        (403, "PUT /v1/kv/k\nHost: localhost.evil.example", ""),
        (403, "PUT /v1/kv/k\nHost: evil.example\nOrigin: http://evil.example\nAuthorization: Bearer x", ""),
    ] {
        let problem = api.call(status, head, body).await.json();
        assert_eq!(problem["happened"], "no");
        details += &format!("{head:?} {body:.70}\n    {}\n", problem["detail"].as_str().unwrap());
    }
    insta::assert_snapshot!(details);
    assert_eq!(Http::new(node.grpc, true).call("PUT /v1/kv/k", vec![0; (1 << 20) + 1]).await.status, 413);
    for (status, head) in [
        (404, "GET /v2/kv/k"),
        (404, "PUT /v1/kv/"),
        (503, "PUT /v1/kv/k\nRushKV-Cluster-Id: other"),
        (404, "GET /console/../Cargo.toml"),
        (404, "POST /rushkv.v1.Kv/Put\nContent-Type: application/grpc"),
        (405, "POST /v1/kv/k"),
        (405, "OPTIONS /v1/txn"),
        (405, "GET /v1/rpc/Maintenance/Scrub"),
    ] {
        let reply = api.http.call(head, "").await;
        assert_eq!((reply.status, reply.header("allow").is_empty()), (status, status != 405), "{head}");
    }
    for host in ["LOCALHOST", "[::1]:80", "[::1]", "10.0.0.1:8080"] {
        let reply = api.http.call(&format!("GET /v1/kv\nHost: {host}\nOrigin: https://{host}"), "").await;
        assert_eq!(reply.json(), json!({"records": []}));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_gets_its_files_and_all_administrative_calls() {
    let (_dir, node, _) = start(Kind::Fjall).await;
    let http = Http::new(node.grpc, false);
    let mut api = Checked::new(http.clone());
    for method in METHODS.iter().filter(|it| it.path.starts_with("/rushkv.v1.")) {
        let is_served = method.lifetime == Lifetime::Unary
            && !method.path.contains(".Backup/")
            && !matches!(method.right, Right::Keys | Right::Nodes);
        let reply = http.call(&method.path.replace("/rushkv.v1.", "POST /v1/rpc/"), r#"{"unknown":1}"#).await;
        assert_eq!(reply.status, if is_served { 400 } else { 404 }, "{}", method.path);
        let is_described = api.file["paths"].get(method.path.replace("/rushkv.v1.", "/v1/rpc/")).is_some();
        assert_eq!(is_described, is_served, "{}", method.path);
    }
    for (name, request) in [
        ("Cluster/Identify", json!({})),
        ("Cluster/Overview", json!({})),
        ("Cluster/LocateKey", json!({"key": "aw=="})),
        ("Maintenance/CheckConsistency", json!({"partitions": [0]})),
        ("Maintenance/PlanChange", json!({"change": "rebalance"})),
        ("Maintenance/ListMoves", json!({})),
        ("Users/ListAuditLog", json!({})),
    ] {
        api.post(&format!("rpc/{name}"), request).await;
    }
    assert_eq!(
        http.call("POST /v1/rpc/Maintenance/Drain", r#"{"node":"none"}"#).await.json()["reason"],
        "NOT_FOUND"
    );
    http.call("GET /v1/kv/k", "").await;
    let calls = http.call("POST /v1/rpc/Cluster/Overview", "").await.json()["nodes"][0]["calls"].take();
    assert_eq!((&calls["total"], &calls["failed"]), (&json!("1"), &json!("0")));
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let entries = ["console", "console/views"].into_iter().flat_map(|dir| root.join(dir).read_dir().unwrap());
    for file in entries.map(|it| it.unwrap().path()).filter(|it| it.is_file()) {
        let path = file.strip_prefix(root).unwrap().to_str().unwrap().replace("console/index.html", "");
        let reply = http.call(&format!("GET /{path}"), "").await;
        assert_eq!(reply.status, 200, "add {path} to src/api/http/console.rs");
        assert!(reply.header("content-security-policy").starts_with("default-src 'none'"));
    }
    node.stop().await;
}
