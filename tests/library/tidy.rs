//! Enforces the rules of the source tree: modules import only from lower layers, each large dependency is used in one
//! place, files are short, and the runner knows every system test.
//!
//! The checks read the sources as text, so they don't see paths that macros create.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The sources of the server, and of the tests that are modules of it.
const SERVER: &[&str] = &[
    "crates/base/src",
    "crates/storage/src",
    "crates/raft/src",
    "crates/state/src",
    "src",
    "tests/internal",
];

/// The sources of the packages that the server works with.
const OTHERS: &[&str] = &["crates/client/src", "crates/fake/src", "crates/protocol/src", "crates/tools/src"];

/// The layers of the server, from the lowest to the highest. A module may import from lower layers only. Between crates,
/// the compiler checks this. `ARCHITECTURE.md` describes the layers.
const LAYERS: &[&[&str]] = &[
    &["limits", "types"],
    &[
        "codec",
        "corruption",
        "crash_point",
        "disk",
        "fair_limit",
        "hint",
        "os",
        "proto",
        "registry",
        "runtime",
        "test_logs",
    ],
    &["dev_build", "waits"],
    &["access", "supervisor", "timed_read", "version"],
    &["wal", "storage", "placement", "metrics", "tls"],
    &["raft"],
    &["lineage"],
    &["transport"],
    &["kv", "meta"],
    &["problem", "request", "traffic"],
    &["budget", "view"],
    &["replicas"],
    &["peer"],
    &["router"],
    &["cluster"],
    &["compaction", "integrity"],
    &["migration"],
    &["node"],
    &["simulation"],
    &["api"],
    &["config"],
    &["daemon"],
    &["fuzzing", "reference"],
];

/// The layers within `src/cluster/`, with the same rule.
const CLUSTER_LAYERS: &[&[&str]] = &[
    &["options"],
    &["audit", "backup", "impairment", "membership", "quotas", "settings", "top", "users"],
    &["moves", "recovery", "status"],
    &["healing", "lost_state"],
    &["changes"],
    &["gauges"],
];

/// The layers within `src/api/`, with the same rule. `src/api/mod.rs` describes them, and re-exports the
/// two traits.
const API_LAYERS: &[&[&str]] = &[
    &["backend", "Backend", "deadline", "listen", "options", "wire"],
    &["control_plane", "ControlPlane"],
    &["fake"],
    &["admission"],
    &["entry"],
    &["grpc"],
    &["http"],
    &["server"],
    &["fuzzing", "tests"],
];

/// External crates and types that may be used only in certain places, with the path prefixes of these places.
const HOMES: &[(&str, &[&str])] = &[
    ("openraft", &["crates/raft/src/"]),
    ("sled", &["crates/storage/src/sled"]),
    ("fjall", &["crates/storage/src/fjall"]),
    ("lsm_tree", &["crates/storage/src/fjall/internals"]),
    ("crossbeam_epoch", &["crates/storage/src/sled/writer.rs"]),
    ("crc32fast", &["crates/storage/src/sled/"]),
    ("rustc_hash", &["src/metrics/grpc.rs"]),
    ("libc", &["src/os.rs", "crates/tools/src/os.rs"]),
    ("figment", &["src/config/"]),
    ("toml", &["src/config/", "crates/tools/src/ctl/declared_users.rs"]),
    ("clap", &["src/daemon/", "tests/internal/reference/", "crates/tools/src/"]),
    ("clap_complete", &["src/daemon/", "crates/tools/src/terminal/"]),
    ("clap_mangen", &["src/daemon/", "crates/tools/src/terminal/"]),
    ("rustyline", &["crates/tools/src/cli/"]),
    ("object_store", &["crates/tools/src/backup/location/s3/"]),
    ("lz4_flex", &["crates/storage/src/fjall/salvage/", "crates/tools/src/backup/format.rs"]),
    ("hdrhistogram", &["crates/tools/src/cli/bench/histogram.rs"]),
    ("chrono", &["crates/tools/src/terminal/", "src/cluster/audit/"]),
    ("indicatif", &["crates/tools/src/backup/", "crates/tools/src/terminal/", "crates/tools/src/cli/"]),
    ("axum", &["src/api/http/", "src/api/server/monitoring.rs"]),
    ("prost_reflect", &["src/api/http/", "tests/internal/reference/"]),
    (
        "base64",
        &[
            "src/api/http/json/",
            "src/api/http/since.rs",
            "src/daemon/salvage.rs",
            "crates/tools/src/terminal/",
            "crates/tools/src/cli/",
        ],
    ),
    ("tonic_health", &["src/api/"]),
    ("tonic_reflection", &["src/api/"]),
    ("tonic_types", &["crates/protocol/src/error/", "src/api/grpc/services.rs", "src/api/tests/"]),
    ("sd_notify", &["src/daemon/"]),
    ("tracing_subscriber", &["src/daemon/", "crates/base/src/test_logs.rs"]),
    // The hash in `partitioning.rs` decides where keys are stored, so it can never change. The others only compare
    // data.
    (
        "xxhash_rust",
        &[
            "crates/protocol/src/partitioning.rs",
            "crates/tools/src/cli/",
            "crates/state/src/placement/",
            "crates/state/src/meta/declared.rs",
            "src/api/",
            "crates/storage/src/",
            "crates/raft/src/network/client.rs",
            "crates/raft/src/state/engine_rebuild/",
            "crates/state/src/kv/totals.rs",
            "crates/state/src/kv/assignment.rs",
            "crates/state/src/meta/state.rs",
            "crates/protocol/src/write/effect.rs",
            "crates/tools/src/backup/",
            "src/router/ranges/walk.rs",
            "src/router/watcher/position.rs",
            "src/cluster/recovery/",
        ],
    ),
    // The system clock can jump, so it is read in few places. All others use `runtime::unix_ms`.
    (
        "SystemTime",
        &[
            "src/metrics/process.rs",
            "crates/base/src/runtime.rs",
            "src/tls/",
            "crates/tools/src/ctl/health.rs",
        ],
    ),
    (
        "crc32c",
        &[
            "crates/storage/src/",
            "crates/raft/src/",
            "crates/state/src/kv/",
            "crates/state/src/meta/",
            "src/lineage/",
            "src/api/http/since.rs",
            "src/migration/",
            "crates/base/src/codec.rs",
            "src/cluster/changes/plan.rs",
            "src/view/identity.rs",
            "src/replicas/saved_feed.rs",
            "src/cluster/recovery/stopped.rs",
            "crates/tools/src/cli/commands/framing.rs",
            "crates/tools/src/backup/format.rs",
        ],
    ),
    ("rand_core", &["crates/base/src/runtime.rs"]),
    // TLS and cryptography.
    (
        "rustls",
        &[
            "src/tls/",
            "crates/protocol/src/tls.rs",
            "crates/protocol/src/secret/authority.rs",
            "crates/fake/src/",
        ],
    ),
    ("tokio_rustls", &["src/tls/", "crates/protocol/src/tls.rs", "crates/fake/src/"]),
    ("hkdf", &["crates/protocol/src/secret/", "crates/tools/src/backup/key.rs"]),
    ("p256", &["crates/protocol/src/secret/"]),
    ("rcgen", &["crates/protocol/src/secret/"]),
    ("sha2", &["crates/protocol/src/secret/", "crates/protocol/src/token/"]),
    ("subtle", &["crates/protocol/src/token/"]),
];

/// Sources of time, randomness, threads and I/O. Simulated code must not use them directly, because the simulation
/// replaces them.
const OWNED: &[&str] = &[
    "std::time::Instant",
    "std::time::{Duration, Instant}",
    "SystemTime",
    "clock_gettime",
    "tokio::spawn",
    "tokio::task::spawn",
    "thread::",
    "std::fs",
    "fs::File",
    "std::net",
    "tokio::net",
    "tokio::fs",
    "env::var",
    "getrandom",
    "rand::",
    "RandomState",
];

/// Modules that `tests/internal/simulation/` runs unchanged, with their exempt files and the reason for each exemption.
const SIMULATED: &[(&str, &[(&str, &str)])] = &[
    (
        "wal",
        &[
            (
                "crates/storage/src/wal/fs.rs",
                "implements the interface to the disk that the simulation replaces",
            ),
            (
                "crates/storage/src/wal/mod.rs",
                "starts the writer's thread, which is a task in the simulation",
            ),
            ("crates/storage/src/wal/writer.rs", "reports that its thread panicked"),
        ],
    ),
    ("access", &[]),
    ("fair_limit", &[]),
    ("supervisor", &[]),
    ("version", &[]),
    ("waits", &[("crates/base/src/waits.rs", "reads a cheaper clock outside the simulation")]),
    ("request", &[]),
    ("problem", &[]),
    (
        "budget",
        &[("src/budget/memory.rs", "reads the limit of the process; the simulation uses the default")],
    ),
    ("view", &[("src/view/identity.rs", "reads and writes a file; the simulation creates the value")]),
    ("peer", &[]),
    ("router", &[]),
    (
        "replicas",
        &[("src/replicas/saved_feed.rs", "reads and writes a file; simulated nodes stop without it")],
    ),
    (
        "cluster",
        &[
            ("src/cluster/membership/", "uses files and sockets; simulated nodes start as members"),
            ("src/cluster/recovery/", "runs while the node is stopped"),
            ("src/cluster/changes/", "connects to joining nodes; the simulation proposes the commands"),
            ("src/cluster/impairment/sensors.rs", "measures real disks and links"),
            ("src/cluster/users/", "needs the transport; simulated clients have no tokens"),
        ],
    ),
    ("raft", &[]),
    ("lineage", &[("src/lineage/files.rs", "deletes a file for an offline recovery")]),
    ("kv", &[]),
    ("meta", &[]),
    ("placement", &[]),
    ("codec", &[]),
    ("corruption", &[]),
    ("limits", &[]),
    ("types", &[]),
    (
        "runtime",
        &[(
            "crates/base/src/runtime.rs",
            "provides the tasks and random numbers that the simulation replaces",
        )],
    ),
];

/// Modules that the simulation does not run, with the reason.
const NOT_SIMULATED: &[(&str, &str)] = &[
    ("fuzzing", "calls only decoders"),
    ("reference", "writes documents"),
    ("storage", "uses files and threads; the simulation has its own engine"),
    ("disk", "implements an interface that the simulation replaces"),
    ("dev_build", "affects only processes; the simulation has its own time"),
    ("crash_point", "exits the process; simulated nodes crash differently"),
    ("test_logs", "prints the log lines of tests"),
    ("os", "asks the operating system"),
    ("timed_read", "reads files on threads"),
    ("hint", "formats messages"),
    ("proto", "only contains messages"),
    ("metrics", "is never read by the server"),
    ("traffic", "counts calls at the entry point"),
    ("registry", "creates metrics"),
    ("tls", "uses sockets; the simulation has its own network"),
    ("transport", "uses sockets; the simulation has its own network"),
    ("node", "opens files and sockets; the simulation builds the parts itself"),
    ("integrity", "uses threads and the real engines"),
    ("compaction", "needs the real engines"),
    ("migration", "changes the files of a stopped node"),
    ("simulation", "is the simulation"),
    ("api", "uses HTTP/2"),
    ("config", "reads files"),
    ("daemon", "is the process"),
];

/// The maximum length of a file in lines. Longer files usually have more than one subject.
const LINES_MAX: usize = 700;

struct Source {
    /// A member of [`SERVER`] or [`OTHERS`].
    package: &'static str,
    /// Path relative to the repository.
    path: String,
    /// The top-level module in its package, as [`layer_name`] returns it.
    module: String,
    text: String,
    /// The text without comments.
    code: String,
}

/// Returns the sources of the server and of the packages that it works with, without generated code.
fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = Vec::new();
    for package in SERVER.iter().chain(OTHERS) {
        let mut files = Vec::new();
        collect(&root.join(package), &mut files);
        files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
        assert!(files.len() > 5, "the sources of {package} were not found");
        sources.extend(files.iter().map(|file| source(root, package, file)));
    }
    sources.retain(|source| !source.text.starts_with("// This file is @generated"));
    sources.sort_by(|one, other| one.path.cmp(&other.path));
    sources
}

fn server_sources() -> impl Iterator<Item = Source> {
    sources().into_iter().filter(|source| SERVER.contains(&source.package))
}

fn source(root: &Path, package: &'static str, file: &Path) -> Source {
    let text = fs::read_to_string(file).unwrap();
    let path = file.strip_prefix(root).unwrap().to_str().unwrap().to_string();
    let module = path[package.len() + 1..].split('/').next().unwrap().trim_end_matches(".rs");
    let module = layer_name(package, module).to_string();
    let code = text.lines().map(|line| line.split("//").next().unwrap()).collect::<Vec<_>>().join("\n");
    Source { package, path, module, text, code }
}

/// Returns the name in [`LAYERS`] of a top-level module or item of a package.
fn layer_name<'a>(package: &str, name: &'a str) -> &'a str {
    match package {
        "crates/storage/src" if name != "wal" => "storage",
        "crates/raft/src" => "raft",
        _ => name,
    }
}

fn collect(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            // Cargo, fuzzers and package managers leave these directories behind.
            true if path.ends_with("target") && dir.join("Cargo.toml").exists() => {}
            true if ["node_modules", "corpus"].iter().any(|name| path.ends_with(name)) => {}
            true => collect(&path, files),
            false => files.push(path),
        }
    }
}

/// Returns the top-level modules that `code` names as `crate::module` or `crate::{module, ...}`.
fn imports(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::") {
        if code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_') {
            continue;
        }
        let rest = &code[at + "crate::".len()..];
        if let Some(group) = rest.strip_prefix('{') {
            let mut depth = 0;
            let mut name = String::new();
            for c in group.chars() {
                match c {
                    '{' => depth += 1,
                    '}' if depth == 0 => break,
                    '}' => depth -= 1,
                    ',' if depth == 0 => found.push(std::mem::take(&mut name)),
                    c if depth == 0 => name.push(c),
                    _ => {}
                }
            }
            found.push(name);
        } else {
            found.push(rest.to_string());
        }
    }
    let word = |text: &String| {
        text.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>()
    };
    found.iter().map(word).filter(|name| !name.is_empty()).collect()
}

#[test]
fn modules_import_from_lower_layers_only() {
    let layer: BTreeMap<&str, usize> =
        LAYERS.iter().enumerate().flat_map(|(at, names)| names.iter().map(move |name| (*name, at))).collect();
    let mut wrong = Vec::new();
    for source in server_sources() {
        if source.module == "lib" || source.module == "bin" {
            continue;
        }
        let Some(own) = layer.get(source.module.as_str()) else {
            wrong.push(format!("{}: add the module {} to LAYERS", source.path, source.module));
            continue;
        };
        // The tests of a part may start a whole node to reach it.
        let is_part = (layer["replicas"]..layer["node"]).contains(own);
        for import in imports(if is_part { without_tests(&source) } else { &source.code }) {
            let import = layer_name(source.package, &import);
            let Some(other) = layer.get(import) else {
                continue;
            };
            if import != source.module && other >= own {
                wrong.push(format!("{}: {} must not import {import}", source.path, source.module));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Checks that the files and folders in `src/{module}/` import each other only in the order of `layers`.
fn check_parts(module: &str, layers: &[&[&str]]) {
    let layer = |name: &str| layers.iter().position(|names| names.contains(&name));
    let folder = format!("src/{module}/");
    let absolute = format!("crate::{module}::");
    for Source { path, code, .. } in server_sources() {
        let Some(within) = path.strip_prefix(folder.as_str()) else { continue };
        if within == "mod.rs" {
            continue;
        }
        let part = within.split(['/', '.']).next().unwrap();
        assert!(layer(part).is_some(), "add {part} to the layers of {module}");
        let relative = "super::".repeat(within.trim_end_matches("/mod.rs").split('/').count());
        for import in imports(&code.replace(&absolute, "crate::").replace(&relative, "crate::")) {
            assert!(
                import == part || layer(&import) < layer(part),
                "{path}: {part} must not import {import}"
            );
        }
    }
}

#[test]
fn parts_of_the_cluster_import_from_lower_layers_only() {
    check_parts("cluster", CLUSTER_LAYERS);
}

#[test]
fn parts_of_the_api_import_from_lower_layers_only() {
    check_parts("api", API_LAYERS);
}

/// Code that has the node can reach every part. The layers alone would allow this for `config`.
#[test]
fn only_the_api_and_the_daemon_use_the_node() {
    // The simulation starts the node's list of jobs.
    let exempt = ["api", "daemon", "simulation"];
    for source in server_sources().filter(|source| !exempt.contains(&source.module.as_str())) {
        let uses_node = imports(without_tests(&source)).contains(&"node".into());
        assert!(!uses_node, "{}: pass the parts that it needs instead of the node", source.path);
    }
}

#[test]
fn dependencies_are_used_in_one_place() {
    let mut wrong = Vec::new();
    for source in sources() {
        for (name, homes) in HOMES {
            if homes.iter().any(|home| source.path.starts_with(home)) {
                continue;
            }
            let path = format!("{name}::");
            let is_used = source.code.match_indices(&path).any(|(at, _)| {
                let before = source.code[..at].chars().next_back();
                !before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == ':')
            });
            if is_used {
                wrong.push(format!("{}: {name} may only be used in {}", source.path, homes.join(", ")));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns the code without its tests, which are recognized by the names of files and modules.
fn without_tests(source: &Source) -> &str {
    let is_test = |part: &str| part == "tests" || part == "testing" || part.ends_with("_tests");
    if source.path[source.package.len()..].trim_end_matches(".rs").split('/').any(is_test) {
        return "";
    }
    source.code.split("#[cfg(test)]\nmod tests {").next().unwrap()
}

/// Returns the members of [`OWNED`] that `code` uses, and whether it has unbiased `select!` macros.
fn owned_names(code: &str) -> Vec<&'static str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let is_start = |at: usize| !code[..at].ends_with(is_word);
    let mut found: Vec<&str> = (OWNED.iter().copied())
        .filter(|owned| code.match_indices(owned).any(|(at, _)| is_start(at)))
        .collect();
    // Without `biased`, tokio polls the branches in a random order.
    let is_random = |(at, _): (usize, &str)| {
        !code[at..].trim_start_matches("select! {").trim_start().starts_with("biased;")
    };
    if code.match_indices("select! {").any(is_random) {
        found.push("select! without biased;");
    }
    found
}

#[test]
fn simulated_code_is_deterministic() {
    for layer in LAYERS.iter().copied().flatten() {
        let is_simulated = SIMULATED.iter().any(|(name, _)| name == layer);
        let is_not = NOT_SIMULATED.iter().any(|(name, _)| name == layer);
        assert!(is_simulated != is_not, "add {layer} to SIMULATED or NOT_SIMULATED");
    }
    let mut wrong = Vec::new();
    for source in server_sources() {
        let Some((_, exempt)) = SIMULATED.iter().find(|(name, _)| *name == source.module) else { continue };
        if exempt.iter().any(|(path, _)| source.path.starts_with(path)) {
            continue;
        }
        for found in owned_names(without_tests(&source)) {
            wrong.push(format!("{}: {found}", source.path));
        }
    }
    assert!(
        wrong.is_empty(),
        "simulated code must not use these directly (docs/decisions/tests.md):\n{}",
        wrong.join("\n")
    );
}

#[test]
fn checks_find_violations() {
    assert_eq!(
        owned_names("tokio::spawn(x); std::time::Instant::now()"),
        ["std::time::Instant", "tokio::spawn"]
    );
    assert_eq!(owned_names("select! {\n  a = b => c }"), ["select! without biased;"]);
    assert_eq!(
        owned_names("select! {\n  biased;\n a = b => c }; runtime::spawn(x); operand::new()"),
        [""; 0]
    );
    assert_eq!(imports("use crate::{kv::{Op, Outcome}, raft};"), ["kv", "raft"]);
    assert_eq!(imports("use crate::node::Node; crate::wal::Wal::open()"), ["node", "wal"]);
    assert_eq!(imports("mycrate::x"), Vec::<String>::new());
}

#[test]
fn files_are_short_and_start_with_a_description() {
    let mut wrong = Vec::new();
    for source in sources() {
        let lines = source.text.lines().count();
        if lines > LINES_MAX {
            wrong.push(format!("{}: {lines} lines, more than {LINES_MAX}", source.path));
        }
        if !source.text.starts_with("//!") {
            wrong.push(format!("{}: does not start with a `//!` comment", source.path));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Each file directly in `tests/` is a program of its own, and linking it adds to every run of `make test`. An included
/// file is compiled once for each program.
#[test]
fn tests_share_few_programs() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut files = Vec::new();
    collect(&tests, &mut files);
    files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    for file in files {
        let name = file.display();
        // `cost.rs` counts the allocations of its whole process.
        let is_program = file.parent() == Some(&tests) && !file.ends_with("cost.rs");
        assert!(!is_program, "{name}: make it a module of tests/library or tests/processes");
        let has_include = fs::read_to_string(&file).unwrap().contains(concat!("#[", "path"));
        assert!(!has_include, "{name}: move the included file to testkit/");
    }
}

/// Operators copy examples, and a secret in an example is public.
#[test]
fn documents_contain_no_valid_secrets() {
    const PREFIX: &str = "rushkv-secret-1-";
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = vec![root.join("README.md")];
    for part in ["docs", "etc", "examples", "packaging"] {
        collect(&root.join(part), &mut files);
    }
    for file in files {
        let Ok(text) = fs::read_to_string(&file) else { continue };
        let is_valid = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 64;
        assert!(!text.split(PREFIX).skip(1).any(is_valid), "{} contains a secret", file.display());
    }
}

/// What fjall hides from its documentation, as far as it can be reached without naming lsm-tree.
const HIDDEN_IN_FJALL: &[&str] = &[
    "AbstractTree",
    "keyspace.tree",
    ".supervisor",
    ".seqno(",
    ".active_compactions(",
    ".cache_size()",
    ".write_buffer_size(",
    ".rotate_memtable(",
    ".sealed_memtable_count(",
    ".l0_table_count(",
    "keyspace.table_count(",
    ".is_indirection(",
];

#[test]
fn hidden_calls_of_fjall_are_in_one_file() {
    let is_checked = |path: &str| {
        path.starts_with("crates/storage/src/fjall/")
            && !path.ends_with("internals.rs")
            && !path.ends_with("tests.rs")
    };
    for source in server_sources().filter(|source| is_checked(&source.path)) {
        for hidden in HIDDEN_IN_FJALL {
            assert!(!source.code.contains(hidden), "{}: move {hidden} to internals.rs", source.path);
        }
    }
}
