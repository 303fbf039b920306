//! Tests the configuration: precedence of its sources, validation, and error messages.
//!
//! Each case consists of files, environment variables and flags. The expected output is stored in snapshots, so that
//! reviewers see what users will read.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use proptest::prelude::*;
use rushkv::config::keys::Reload;
use rushkv::config::{self, Flags, LoadedConfig, Sources, keys};
use rushkv::meta::Setting;
use rushkv::storage;
use rushkv::tls::Transition;
use tempfile::TempDir;

/// Everything that the program reads when it starts.
#[derive(Default)]
struct Case<'a> {
    /// Names and contents of the files in a directory that stands for `/etc/rushkv`.
    files: &'a [(&'a str, &'a str)],
    /// Whether `--config` names `rushkv.toml`. Otherwise the file is optional, as in `/etc`.
    config: bool,
    env: &'a [(&'a str, &'a str)],
    /// Flags such as `-id=x`, and `KEY=VALUE` for `--set`.
    flags: &'a [&'a str],
}

fn flags(given: &[&str]) -> Flags {
    let mut flags = Flags::default();
    for flag in given {
        match flag.split_once('=').expect("flag=value") {
            ("-id", value) => flags.id = Some(value.to_string()),
            ("-addr", value) => flags.addr = Some(value.to_string()),
            ("-port", value) => flags.port = Some(value.to_string()),
            ("-data", value) => flags.data = Some(value.to_string()),
            _ => flags.set.push(flag.to_string()),
        }
    }
    flags
}

fn load_in(dir: &Path, case: &Case) -> Result<LoadedConfig, Vec<config::Problem>> {
    for (name, text) in case.files {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("the path has a parent")).expect("create");
        fs::write(path, text).expect("write");
    }
    let main = dir.join("rushkv.toml");
    config::load(&Sources {
        config: case.config.then(|| main.clone()),
        etc: main,
        env: case.env.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))).collect(),
        flags: flags(case.flags),
        host_name: "host7".to_string(),
        memory_limit: 4 << 30,
    })
}

fn load(case: &Case) -> Result<LoadedConfig, Vec<config::Problem>> {
    load_in(TempDir::new().expect("temporary directory").path(), case)
}

/// Returns what the program would print: the configuration, or every problem.
fn outcome(case: &Case) -> String {
    let dir = TempDir::new().expect("temporary directory");
    let text = match load_in(dir.path(), case) {
        Ok(loaded) => {
            let mut text = String::new();
            for warning in &loaded.warnings {
                let _ = writeln!(text, "warning: {warning}");
            }
            text + &config::print(&loaded)
        }
        Err(problems) => problems.iter().map(|problem| format!("{problem}\n")).collect(),
    };
    text.replace(&dir.path().display().to_string(), "/etc/rushkv")
}

/// Returns the problems in a configuration file.
fn problems_of(text: &str) -> String {
    outcome(&Case { files: &[("rushkv.toml", text)], ..Case::default() })
}

#[test]
fn later_sources_override_earlier_ones() {
    let file =
        ("rushkv.toml", "zone = 'file'\nweight = 2\n[cluster]\nname = 'file'\n[log]\nlevel = 'warn'\n");
    let second = ("conf.d/20-b.toml", "weight = 4\ncluster.name = 'b'\n");
    let first = ("conf.d/10-a.toml", "weight = 3\nzone = 'a'\n");
    let ignored = ("conf.d/30-c.toml.bak", "nonsense");
    insta::assert_snapshot!(outcome(&Case {
        files: &[file, second, first, ignored],
        env: &[("RUSHKV__CLUSTER__NAME", "env"), ("RUSHKV__MEMORY", "1 GiB"), ("RUSHKV_PORT", "tcp://1")],
        flags: &["memory=2GiB"],
        ..Case::default()
    }));
}

#[test]
fn variables_that_lack_an_underscore_are_errors() {
    let env = &[
        ("RUSHKV_DATA_DIR", "/d"),
        ("RUSHKV_STORAGE_ENGINE", "sled"),
        ("RUSHKV_LOG__LEVEL", "info"),
        ("RUSHKV_SERVER", "a"),
    ];
    insta::assert_snapshot!(outcome(&Case { env, ..Case::default() }));
}

#[test]
fn legacy_flags_disable_the_default_file() {
    let etc = ("rushkv.toml", "zone = 'etc'\ndata_dir = '/etc-says'");
    for flag in ["-id=node1", "-addr=localhost", "-port=8080", "-data=./data"] {
        let loaded = load(&Case { files: &[etc], flags: &[flag], ..Case::default() }).expect(flag);
        assert_eq!(loaded.files.len(), 0, "{flag}");
        assert_eq!(loaded.config.zone, "", "{flag}");
        assert_eq!(loaded.config.data_dir, Path::new("./data"), "{flag}");
        assert_eq!(loaded.config.node_id, "node1", "{flag}");
        assert_eq!(loaded.config.addr.to_string(), "localhost:8080", "{flag}");
    }
    let loaded = load(&Case { files: &[etc], ..Case::default() }).expect("found");
    assert_eq!(loaded.config.zone, "etc");
    let loaded = load(&Case { files: &[etc], config: true, flags: &["-port=8081"], ..Case::default() })
        .expect("asked for");
    assert_eq!(loaded.config.data_dir, Path::new("/etc-says"), "--config is read even with other flags");
    assert_eq!(loaded.config.addr.to_string(), "localhost:8081");
}

#[test]
fn defaults_depend_on_whether_there_is_a_file() {
    let by_hand = load(&Case::default()).expect("defaults").config;
    assert_eq!((by_hand.node_id.as_str(), by_hand.data_dir.as_path()), ("node1", Path::new("./data")));
    let service =
        load(&Case { files: &[("rushkv.toml", "")], ..Case::default() }).expect("empty file").config;
    assert_eq!(
        (service.node_id.as_str(), service.data_dir.as_path()),
        ("host7", Path::new("/var/lib/rushkv"))
    );
}

#[test]
fn addr_and_port_are_combined() {
    let file = [("rushkv.toml", "addr = '10.0.0.1:9000'")];
    for (flags, addr) in [
        (&["-port=8081"][..], "10.0.0.1:8081"),
        (&["-addr=10.0.0.2"][..], "10.0.0.2:9000"),
        (&["-addr=10.0.0.2", "-port=1"][..], "10.0.0.2:1"),
        (&["-addr=10.0.0.2:7", "-port=7"][..], "10.0.0.2:7"),
        (&["-addr=10.0.0.2:7"][..], "10.0.0.2:7"),
        (&["-addr=::1"][..], "[::1]:9000"),
        (&["-addr=[::1]:5"][..], "[::1]:5"),
        (&["-port=0"][..], "10.0.0.1:0"),
    ] {
        let loaded = load(&Case { files: &file, config: true, flags, ..Case::default() }).expect("valid");
        assert_eq!(loaded.config.addr.to_string(), addr, "{flags:?}");
    }
}

#[test]
fn common_address_formats_are_accepted() {
    for (written, addr) in [
        ("localhost", Some("localhost:8080")),
        ("db-1.example.org.:9", Some("db-1.example.org.:9")),
        ("::1", Some("[::1]:8080")),
        ("[fe80::1]", Some("[fe80::1]:8080")),
        ("[::]:65535", Some("[::]:65535")),
        ("0.0.0.0:1", Some("0.0.0.0:1")),
        (":8080", None),
        ("", None),
        ("a:b:c", None),
        ("host:", None),
        ("host:+1", None),
        ("host:65536", None),
        ("[::1", None),
        ("[::1]8080", None),
        ("300.0.0.1:1", None),
        ("http://x:1/\r", Some("x:1")),
        ("https://x:1", None),
        ("a b", None),
    ] {
        let read = config::value::addr(written).ok().map(|addr| addr.to_string());
        assert_eq!(read.as_deref(), addr, "{written}");
    }
}

#[test]
fn all_problems_are_reported_with_their_position() {
    insta::assert_snapshot!(outcome(&Case {
        files: &[
            (
                "rushkv.toml",
                "nodeid = 'a'\nnode_id = 'näme'\n  addr = 8080\ndata_dir = ''\npeers = 'a'\nzone = \"a b\"\n\
                 weight = 0\nengine = 'sled'\n\
                 [cluster]\nname = ''\nreplicas = 9\npartitions = 12\n\
                 [storge]\nengine = 'sled'\n\
                 [storage]\nengine = 'slde'\ndisk_reserve = '12 parsecs'\nsize = 3\n\
                 [metrics]\naddr = 'localhost'\n[log]\nlevel = 'inof'\nlevels = 1.5\n\
                 security.insecure = true\n",
            ),
            ("conf.d/a.toml", "storage = 3\nweight = 1.5\n[cluster]\nreplicas = 99999999999999999999\n"),
        ],
        env: &[
            ("RUSHKV__STORAGE_ENGINE", "sled"),
            ("RUSHKV__NODEID", "x"),
            ("RUSHKV__WEIGHT", "heavy"),
            ("RUSHKV__MEMORY", "64MiB"),
            ("RUSHKV__PEERS", "10.0.0.2, 10.0.0.2:8080"),
            ("RUSHKV__storage__engine", "sled"),
        ],
        flags: &["cluster.partitions=8192", "partitons=4", "zone=-"],
        ..Case::default()
    }));
}

#[test]
fn memory_is_a_size_a_percentage_or_derived_from_the_limit() {
    let loaded = |memory: &str| {
        let flag = format!("memory={memory}");
        load(&Case { flags: &[&flag], ..Case::default() })
    };
    for (memory, mib, is_warning) in [
        ("auto", 512, false),
        ("50%", 2048, false),
        ("1GiB", 1024, false),
        ("1%", 128, false),
        ("90%", 3686, true),
        ("8GiB", 8192, true),
    ] {
        let loaded = loaded(memory).expect(memory);
        assert_eq!(loaded.config.memory_bytes >> 20, mib, "{memory}");
        assert_eq!(loaded.warnings.len(), usize::from(is_warning), "{memory}: {:?}", loaded.warnings);
    }
    for invalid in ["", "all", "0%", "101%", "%", "-1", "127MiB"] {
        let problems = loaded(invalid).expect_err(invalid);
        assert_eq!(problems.len(), 1, "{invalid}: {problems:?}");
    }
}

#[test]
fn a_number_in_a_file_means_the_same_as_in_a_flag() {
    let files = &[("rushkv.toml", "cluster.replace_after = 90\n")];
    for case in
        [Case { files, ..Case::default() }, Case { flags: &["cluster.replace_after=90"], ..Case::default() }]
    {
        assert_eq!(
            load(&case).expect("valid").config.node_options(8080).bootstrap.settings[&Setting::ReplaceAfter],
            90
        );
    }
}

#[test]
fn words_and_units_become_typed_values() {
    let flags = &[
        "cluster.replace_after=2m",
        "cluster.scrub_interval=off",
        "cluster.move_rate=2MiB",
        "storage.engine=sled",
        "security.transition=dial",
        "security.admin_socket=off",
        "metrics.addr=off",
    ];
    let config = load(&Case { flags, ..Case::default() }).expect("valid").config;
    let settings = [
        (Setting::ReplaceAfter, 120),
        (Setting::ReplaceEmptyDisks, 0),
        (Setting::ScrubInterval, 0),
        (Setting::MoveRate, 2 << 20),
    ];
    assert_eq!(config.node_options(8080).bootstrap.settings, settings.into());
    assert_eq!((config.engine, config.transition), (storage::Kind::Sled, Some(Transition::Dial)));
    assert_eq!((config.admin_socket, config.metrics_addr), (Some("off".into()), None));
}

#[test]
fn errors_name_the_flag() {
    insta::assert_snapshot!(outcome(&Case {
        flags: &["-id=", "-addr=a b", "-port=99999", "-data="],
        ..Case::default()
    }));
    insta::assert_snapshot!(outcome(&Case { flags: &["-addr=h:1", "-port=2"], ..Case::default() }));
}

#[test]
fn syntax_errors_include_the_position() {
    insta::assert_snapshot!(problems_of("node_id = 'a'\naddr = \n[cluster\nname = 'x'\nname = 'y'\n"));
    insta::assert_snapshot!(problems_of("zone = 'a'\nzone = 'b'\n"));
    insta::assert_snapshot!(problems_of("zone = \"\u{e4}\" x\n"));
}

#[test]
fn conflicting_keys_are_reported() {
    let cases = [
        "addr = '127.0.0.1:8080'\npeers = ['10.0.0.2']",
        "addr = '0.0.0.0'\npeers = ['10.0.0.2']",
        "addr = '0.0.0.0'\nadvertise_addr = 'localhost:8080'\npeers = ['localhost:8081', '10.0.0.2']",
        "addr = '10.0.0.1'\nadvertise_addr = '10.0.0.1:0'",
        "addr = 'localhost:65000'",
        "addr = 'localhost:9000'\n[metrics]\naddr = '0.0.0.0:9000'",
        "security.plaintext_addr = 'localhost:8080'",
    ];
    let output: Vec<String> = cases.iter().map(|case| format!("{case}\n=> {}", problems_of(case))).collect();
    insta::assert_snapshot!(output.join("\n"));
    for fine in [
        "addr = '127.0.0.1:8080'\npeers = ['localhost:8081', '[::1]:8082']",
        "addr = '0.0.0.0'\nadvertise_addr = '10.0.0.1'\npeers = ['10.0.0.2']",
        "addr = '10.0.0.1:9000'\nmetrics.addr = '127.0.0.1:9000'",
        "addr = 'localhost:65000'\nmetrics.addr = 'off'",
    ] {
        load(&Case { files: &[("rushkv.toml", fine)], ..Case::default() }).expect(fine);
    }
}

#[test]
fn unreachable_address_is_a_warning() {
    insta::assert_snapshot!(outcome(&Case { flags: &["-addr=0.0.0.0"], ..Case::default() }));
}

#[test]
fn settings_take_the_forms_that_people_type() {
    let values = |text: &str| {
        let loaded = load(&Case { files: &[("rushkv.toml", text)], ..Case::default() }).expect("valid");
        loaded.config
    };
    for (typed, clean) in [
        ("bootstrap = 'False'", "bootstrap = false"),
        ("weight = ' 2'", "weight = 2"),
        ("zone = 'a '", "zone = 'a'"),
        ("peers = 'http://localhost:1/, [::1]:2,'", "peers = ['localhost:1', '[::1]:2']"),
        ("metrics.addr = 'OFF'", "metrics.addr = 'off'"),
        ("storage.engine = 'Sled'", "storage.engine = 'sled'"),
        ("log.level = 'WARNING, rushkv_raft = debug'", "log.level = 'warn,rushkv_raft=debug'"),
        ("cluster.replace_after = '30 min'", "cluster.replace_after = '30m'"),
        ("cluster.replace_empty_disks = true", "cluster.replace_empty_disks = 'on'"),
        ("cluster.replace_empty_disks = false", "cluster.replace_empty_disks = 'off'"),
    ] {
        assert_eq!(values(typed), values(clean), "{typed}");
    }
}

#[test]
fn unreadable_files_are_named() {
    insta::assert_snapshot!(outcome(&Case { config: true, ..Case::default() }));
    let dir = TempDir::new().expect("temporary directory");
    let path = dir.path().join("rushkv.toml");
    fs::write(&path, b"zone = 'a'\n# \xff").expect("write");
    let problems = load_in(dir.path(), &Case::default()).expect_err("not UTF-8");
    assert!(problems[0].to_string().contains("line 2 is not UTF-8"), "{}", problems[0]);
    fs::write(&path, vec![b'#'; 2 << 20]).expect("write");
    let problems = load_in(dir.path(), &Case::default()).expect_err("too large");
    assert!(problems[0].to_string().contains("is larger than"), "{}", problems[0]);
    fs::remove_file(&path).expect("remove");
    fs::create_dir(&path).expect("create");
    let problems = load_in(dir.path(), &Case::default()).expect_err("a directory");
    assert!(problems[0].to_string().contains("can't be read"), "{}", problems[0]);
}

#[test]
fn packaged_file_contains_the_defaults() {
    let packaged = include_str!("../../etc/rushkv.toml");
    assert_eq!(
        packaged,
        keys::packaged_file(),
        "update the file: rushkv --generate config > etc/rushkv.toml"
    );
    let defaults = load(&Case { files: &[("rushkv.toml", "")], ..Case::default() }).expect("empty");
    let from_file = load(&Case { files: &[("rushkv.toml", packaged)], ..Case::default() }).expect("packaged");
    assert_eq!(config::changes(&defaults, &from_file), []);
    assert_eq!(defaults.config, from_file.config);
    assert_eq!(from_file.settings.len(), keys::KEYS.len());
    for setting in &from_file.settings {
        assert!(
            matches!(setting.origin, config::Origin::File { .. }),
            "{} is missing in the file",
            setting.key.name
        );
        assert!(!setting.key.doc.is_empty());
    }
}

#[test]
fn printed_configuration_can_be_loaded() {
    let first = load(&Case {
        env: &[("RUSHKV__PEERS", "[::1]:1, localhost:2"), ("RUSHKV__MEMORY", "150000001")],
        flags: &["-port=1234"],
        ..Case::default()
    })
    .expect("valid");
    let printed = config::print(&first);
    let second = load(&Case { files: &[("rushkv.toml", &printed)], ..Case::default() }).expect("valid TOML");
    assert_eq!(first.config, second.config);
}

#[test]
fn certificates_contain_all_hosts_at_which_clients_connect() {
    let text = "addr = '10.0.0.1'\nadvertise_addr = 'db.example:1'\ntls.names = ['::1', 'a.example']\n";
    let loaded = load(&Case { files: &[("rushkv.toml", text)], ..Case::default() }).expect("valid");
    assert_eq!(loaded.tls_settings().names, ["10.0.0.1", "db.example", "::1", "a.example"]);
    for (text, problem) in [
        ("tls.names = ['a.example:8080']", "tls.names = [\"a.example:8080\"]: \"a.example:8080\" has a port"),
        ("tls.cert_file = 'cert.pem'", "tls.cert_file = \"cert.pem\": the key is missing"),
        ("tls.key_file = 'key.pem'", "tls.key_file = \"key.pem\": the certificate is missing"),
        ("security.insecure = 'ja'", "security.insecure = \"ja\": is neither true nor false"),
    ] {
        let problems = problems_of(text);
        assert!(problems.contains(problem), "{text}: {problems}");
    }
}

#[test]
fn lists_in_the_environment_have_two_formats() {
    let peers = |text: &str| {
        let loaded = load(&Case { env: &[("RUSHKV__PEERS", text)], ..Case::default() }).expect(text);
        loaded.config.peers.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(peers("[::1]:1, localhost:2"), ["[::1]:1", "localhost:2"]);
    assert_eq!(peers(r#"["[::1]:1", 'localhost:2']"#), ["[::1]:1", "localhost:2"]);
    assert_eq!(peers("[::1]:1"), ["[::1]:1"]);
    assert!(peers("[]").is_empty() && peers("[ ]").is_empty());
}

#[test]
fn reload_reports_which_changes_need_a_restart() {
    let old = load(&Case { files: &[("rushkv.toml", "")], ..Case::default() }).expect("valid");
    let text = "zone = 'b'\n[cluster]\nreplicas = 5\n[log]\nlevel = 'debug'\n";
    let new = load(&Case { files: &[("rushkv.toml", text)], ..Case::default() }).expect("valid");
    let output: Vec<(&str, Reload)> =
        config::changes(&old, &new).iter().map(|change| (change.key, change.applied_by)).collect();
    assert_eq!(
        output,
        [("zone", Reload::Restart), ("cluster.replicas", Reload::Cluster), ("log.level", Reload::Live)]
    );

    let mut running = old.clone();
    running.apply_live(&new);
    let left: Vec<&str> = config::changes(&running, &new).iter().map(|change| change.key).collect();
    assert_eq!(left, ["zone", "cluster.replicas"], "changes are reported until the restart");
    assert_eq!(running.config, config::Config { log_level: "debug".to_string(), ..old.config });
}

/// Generates text that is similar enough to a configuration to pass the first checks.
fn nearly_toml() -> impl Strategy<Value = String> {
    let names: Vec<&str> = keys::KEYS.iter().map(|key| key.name).collect();
    let name = prop_oneof![
        8 => proptest::sample::select(names),
        1 => Just("cluster"),
        1 => Just("storge"),
    ];
    let value = prop_oneof![
        any::<i64>().prop_map(|number| number.to_string()),
        "[-0-9a-zA-Z:.\\[\\]=,]{0,20}".prop_map(|text| format!("'{text}'")),
        any::<String>().prop_map(|text| format!("{text:?}")),
        Just("[[['a']]]".to_string()),
        Just("{ a = 1 }".to_string()),
        Just("1979-05-27".to_string()),
        Just("0x7fffffffffffffffffff".to_string()),
        any::<String>(),
    ];
    let line = (name, value).prop_map(|(name, value)| format!("{name} = {value}\n"));
    proptest::collection::vec(line, 0..6).prop_map(|lines| lines.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Any input must produce a configuration or at least one problem, never a panic.
    #[test]
    fn arbitrary_input_never_panics(
        text in prop_oneof![any::<String>(), nearly_toml()],
        env in nearly_toml(),
        set in any::<String>(),
        addr in "[-0-9a-z:.\\[\\]]{0,12}",
        port in "[-+0-9a-z ]{0,6}",
    ) {
        let variables: Vec<(OsString, OsString)> = env
            .lines()
            .filter_map(|line| line.split_once(" = "))
            .map(|(name, value)| {
                let name = format!("RUSHKV__{}", name.replace('.', "__").to_uppercase());
                (OsString::from(name), OsString::from(value))
            })
            .collect();
        let dir = TempDir::new().expect("temporary directory");
        let path = dir.path().join("rushkv.toml");
        fs::write(&path, text).expect("write");
        let flags = Flags { addr: Some(addr), port: Some(port), set: vec![set], ..Flags::default() };
        let sources = Sources { config: Some(path), env: variables, flags, ..Sources::default() };
        match config::load(&sources) {
            Ok(loaded) => prop_assert_eq!(loaded.settings.len(), keys::KEYS.len()),
            Err(problems) => {
                prop_assert!(!problems.is_empty());
                for problem in problems {
                    prop_assert!(!problem.message.is_empty());
                    prop_assert!(!problem.to_string().contains('\n'), "{}", problem);
                }
            }
        }
    }
}

#[test]
fn a_node_is_named_after_its_host_if_a_variable_or_set_gives_its_directory() {
    let dir = TempDir::new().unwrap();
    let name = |env, flags| {
        let loaded = load_in(dir.path(), &Case { env, flags, ..Case::default() }).unwrap();
        (loaded.config.node_id == "node1", loaded.keeps_recorded_name())
    };
    const DATA: (&str, &str) = ("RUSHKV__DATA_DIR", "/data");
    let (original, from_host, from_host_or_disk) = ((true, false), (false, false), (false, true));
    assert_eq!(name(&[], &[]), original);
    assert_eq!(name(&[DATA], &["-data=./data"]), original);
    assert_eq!(name(&[DATA], &["-id=node1"]), original);
    assert_eq!(name(&[DATA], &[]), from_host_or_disk);
    assert_eq!(name(&[], &["data_dir=/data"]), from_host_or_disk);
    assert_eq!(name(&[DATA], &["peers=localhost:8081"]), from_host);
}
