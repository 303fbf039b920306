//! Compares the settings, metrics, errors, commands, HTTP API and JSON output with those of each release.
//!
//! Most of them are read from the generated reference pages, which other tests keep equal to the code.

use std::fs;

use rushkv_testkit::tools::{Node, cli, ctl, parts};
use serde_json::Value;

use super::{Promises, assert_kept, releases, repository};

/// They run in this order on a new node. `DIR` stands for a temporary directory, and `+` for a space within an argument.
const COMMANDS: &[&str] = &[
    "cli put key value --ttl 1h",
    "cli put key other --if-absent",
    "cli put key",
    "cli get key",
    "cli get missing",
    "cli exists key",
    "cli exists missing",
    "cli touch key 2h",
    "cli ttl key",
    "cli persist key",
    "cli incr counter",
    "cli incr key",
    "cli scan",
    "cli watch --key key --limit 1",
    "cli txn --then=incr+counter --then=get+key",
    "cli txn --if=key+absent --then=incr+counter",
    "cli export DIR/export",
    "cli import DIR/export --dry-run",
    "cli import DIR/export",
    "cli import DIR/missing",
    "cli delete key",
    "cli delete missing",
    "cli delete --prefix counter --yes",
    "cli cluster",
    "cli stats",
    "ctl status",
    "ctl cluster info",
    "ctl cluster settings",
    "ctl cluster set scrub_interval=7d --dry-run",
    "ctl cluster restart-check",
    "ctl cluster leave missing --yes",
    "ctl node list",
    "ctl partition list",
    "ctl partition show key",
    "ctl moves",
    "ctl moves pause",
    "ctl cluster health",
    "ctl moves resume",
    "ctl security status",
    "ctl user add app --allow=monitor",
    "ctl user list",
    "ctl audit",
    "ctl backup create DIR/backups --no-key",
    "ctl backup list DIR/backups --no-key",
    "ctl backup show DIR/backups --no-key",
    "ctl backup verify DIR/backups --no-key",
];

fn page(name: &str) -> String {
    fs::read_to_string(repository().join("docs/reference").join(name)).unwrap()
}

/// Returns the cells of those rows of a page's tables that start with a name.
fn rows(page: &str) -> impl Iterator<Item = Vec<String>> {
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.map(|row| row.split('|').map(|cell| cell.trim().replace('`', "")).collect())
}

fn add_settings(promises: &mut Promises) {
    let page = page("configuration.md");
    let names = page.lines().filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`'));
    promises.extend(names.map(|name| format!("setting {name}")));
}

fn add_metrics(promises: &mut Promises) {
    for row in rows(&page("metrics.md")) {
        let [name, kind, labels, ..] = &row[..] else { panic!("{row:?}") };
        promises.insert(format!("metric {name} is a {kind}"));
        promises.extend(labels.split_terminator(", ").map(|label| format!("metric {name} has {label}")));
    }
}

fn add_errors(promises: &mut Promises) {
    let page = page("errors.md");
    let (reasons, _) = page.split_once("| metadata |").unwrap();
    for row in rows(reasons) {
        let [reason, grpc, http, happened, exit, ..] = &row[..] else { panic!("{row:?}") };
        promises
            .insert(format!("error {reason}: gRPC {grpc}, HTTP {http}, happened {happened}, exit {exit}"));
    }
}

fn add_flags(promises: &mut Promises, program: &str) {
    let page = page(&format!("{program}.md"));
    let mut command = program;
    for line in page.lines() {
        if let Some(heading) = line.strip_prefix("## `") {
            command = heading.trim_end_matches('`');
            promises.insert(format!("command {command}"));
        } else if line.starts_with("  -") || line.starts_with("      --") {
            // Such as `-s, --server <HOST:PORT>`.
            let flags = line.split_whitespace().take_while(|word| word.starts_with('-'));
            let flags = flags.map(|flag| flag.split([',', '[']).next().unwrap());
            promises.extend(flags.map(|flag| format!("command {command} has {flag}")));
        }
    }
}

/// Describes the type in a schema of OpenAPI.
fn type_of(schema: &Value) -> String {
    match schema.get("items") {
        Some(items) => format!("an array of {}", type_of(items)),
        None => schema.get("type").unwrap_or(&schema["$ref"]).to_string(),
    }
}

fn add_http_api(promises: &mut Promises) {
    let api: Value = serde_json::from_str(&page("openapi.json")).unwrap();
    for (path, methods) in api["paths"].as_object().unwrap() {
        for (method, call) in methods.as_object().unwrap() {
            promises.insert(format!("HTTP {method} {path}"));
            let parameters = call["parameters"].as_array().into_iter().flatten();
            for parameter in parameters {
                let name = &parameter["name"];
                let kind = type_of(&parameter["schema"]);
                promises.insert(format!("HTTP {method} {path} has {name}, which is {kind}"));
            }
            for (media, body) in call["responses"]["200"]["content"].as_object().into_iter().flatten() {
                promises
                    .insert(format!("HTTP {method} {path} returns {} as {media}", type_of(&body["schema"])));
            }
        }
    }
    for (name, schema) in api["components"]["schemas"].as_object().unwrap() {
        for (field, property) in schema["properties"].as_object().into_iter().flatten() {
            promises.insert(format!("HTTP {name}.{field} is {}", type_of(property)));
        }
    }
}

/// Adds the type of each value within `value`. `null` says nothing about a type.
fn add_shape(promises: &mut Promises, path: &str, value: &Value) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(items) => {
            items.iter().for_each(|item| add_shape(promises, &format!("{path}[]"), item));
            "an array"
        }
        Value::Object(fields) => {
            fields.iter().for_each(|(name, field)| add_shape(promises, &format!("{path}.{name}"), field));
            "an object"
        }
    };
    promises.insert(format!("{path} is {kind}"));
}

fn add_output(promises: &mut Promises) {
    let node = Node::start();
    for command in COMMANDS {
        let line = command.replace("DIR", node.dir().to_str().unwrap());
        let words: Vec<String> = line.split(' ').map(|word| word.replace('+', " ")).collect();
        let mut words: Vec<&str> = words.iter().map(String::as_str).collect();
        let tool = if words[0] == "cli" { cli } else { ctl };
        words.splice(..1, ["-ojson", "--timeout=30s"]);
        let (exit, out, err) = parts(tool(&node, &words));

        let name = format!("output of {command}:");
        promises.insert(format!("{name} exit {exit}"));
        for value in serde_json::Deserializer::from_str(&out).into_iter() {
            add_shape(promises, &format!("{name} $"), &value.expect(command));
        }
        // Errors are JSON, too, but other messages are not.
        for value in err.lines().filter_map(|line| serde_json::from_str(line).ok()) {
            add_shape(promises, &format!("{name} stderr"), &value);
        }
    }
}

#[test]
fn each_released_interface_is_unchanged() {
    let mut present = Promises::new();
    add_settings(&mut present);
    add_metrics(&mut present);
    add_errors(&mut present);
    for program in ["rushkv", "rushkvctl", "rushkv-cli"] {
        add_flags(&mut present, program);
    }
    add_http_api(&mut present);
    add_output(&mut present);

    for release in releases() {
        let file = release.join("interfaces.txt");
        if std::env::var_os("RUSHKV_WRITE_FIXTURES").is_some() && release.ends_with(env!("CARGO_PKG_VERSION"))
        {
            fs::write(&file, String::from_iter(present.iter().map(|line| format!("{line}\n")))).unwrap();
        }
        let promised = fs::read_to_string(&file).unwrap().lines().map(String::from).collect();
        assert_kept(&file, &promised, &present);
    }
}
