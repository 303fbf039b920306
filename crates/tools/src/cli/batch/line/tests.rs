//! Tests the parser with lines that users and scripts typically write.

use super::*;
use crate::cli::args::{Get, OnlyIf, Put, Scan};
use proptest::prelude::*;

#[test]
fn only_balanced_quotes_protect_a_semicolon() {
    for (line, want) in [
        ("put a 1; get a", &["put a 1", "get a"][..]),
        ("put a 1;get a;", &["put a 1", "get a"]),
        (" ; ;; ", &[]),
        ("", &[]),
        (r#"put a "x;y"; get a"#, &[r#"put a "x;y""#, "get a"]),
        (r#"put a {"n":"x;y","m":"z"};get a"#, &[r#"put a {"n":"x;y","m":"z"}"#, "get a"]),
        (r#"put a 5" pipe; get a"#, &[r#"put a 5" pipe"#, "get a"]),
        (r#"put a "say \"hi; there\""; get a"#, &[r#"put a "say \"hi; there\"""#, "get a"]),
        (r#"put a "x;y" "; get a"#, &[r#"put a "x;y" ""#, "get a"]),
        (r#"put a \"; get a"#, &[r#"put a \""#, "get a"]),
        (r#"put a "\"; get a"#, &[r#"put a "\""#, "get a"]),
        (r#"put a 3.5" disk; put b 5.25" disk"#, &[r#"put a 3.5" disk"#, r#"put b 5.25" disk"#]),
        (r#"put a "x; put b "y""#, &[r#"put a "x"#, r#"put b "y""#]),
        (" # get k; delete k", &[]),
        ("put a #1; # delete a; delete b\nget a", &["put a #1", "; # delete a; delete b", "get a"]),
        ("put a 1\n  put b 2;\n # c\ndelete a", &["put a 1", "put b 2", "delete a"]),
        ("put a {\n \"b\": [1,\n2]\n}\nget a", &["put a {\n \"b\": [1,\n2]\n}", "get a"]),
        ("put a [\nget a", &["put a [", "get a"]),
        ("put a 'x;y'", &["put a 'x", "y'"]),
        ("put ключ знач;get ключ", &["put ключ знач", "get ключ"]),
        ("\"", &["\""]),
        ("\\", &["\\"]),
    ] {
        assert_eq!(split(line), want, "{line}");
    }
}

fn put(key: &str, value: &str, condition: OnlyIf) -> Line {
    let value = Some(value.into());
    Line::Run(Box::new(Command::Put(Put {
        keep_ttl: false,
        key: key.into(),
        value,
        text: None,
        value_file: None,
        ttl: None,
        condition,
        raw: true,
    })))
}

#[test]
fn a_value_is_the_rest_of_the_command() {
    let none = OnlyIf::default();
    let version = OnlyIf { if_match: "00000000000007a1".parse().ok(), ..none };
    let absent = OnlyIf { if_absent: true, ..none };
    for (line, key, value, condition) in [
        ("put k v", "k", "v", none),
        ("  PUT   k   two  words  ", "k", "two  words", none),
        (r#"put user:1 {"name":"Alice","age":30}"#, "user:1", r#"{"name":"Alice","age":30}"#, none),
        (r#"put k "quoted""#, "k", r#""quoted""#, none),
        (r#"put "my \"key\"" my value"#, "my \"key\"", "my value", none),
        ("put 'my key' my value", "my key", "my value", none),
        (r#"put k"1" v"#, r#"k"1""#, "v", none),
        ("put k -", "k", "-", none),
        ("put k --verbose -x", "k", "--verbose -x", none),
        ("put - v", "-", "v", none),
        ("put --if-absent k v", "k", "v", absent),
        ("put -if-match 00000000000007a1 k v", "k", "v", version),
        ("put --if-match=00000000000007a1 k v", "k", "v", version),
        ("put -- --if-absent v", "--if-absent", "v", none),
        ("put -- k v --if-absent", "k", "v --if-absent", none),
        ("put --if-absent -- -k --if-absent", "-k", "--if-absent", absent),
        ("put k\tv\tw", "k", "v\tw", none),
        ("put k a - b", "k", "a - b", none),
        ("put k --- title", "k", "--- title", none),
        ("put k x -1", "k", "x -1", none),
        ("put k Yours -- Ann", "k", "Yours -- Ann", none),
        ("put k curl -s http://db1:8080", "k", "curl -s http://db1:8080", none),
        ("put k gcc main.c -o main", "k", "gcc main.c -o main", none),
        ("put k rushkv --version", "k", "rushkv --version", none),
        ("put k curl --output page.html", "k", "curl --output page.html", none),
        ("put k sudo --user root", "k", "sudo --user root", none),
        ("put k kubectl get pods -o json", "k", "kubectl get pods -o json", none),
        ("put k aws s3api list-buckets --output json", "k", "aws s3api list-buckets --output json", none),
        ("put k kubectl wait --timeout=60s", "k", "kubectl wait --timeout=60s", none),
        ("put k curl -s localhost:8080", "k", "curl -s localhost:8080", none),
        ("put k npm run build --if-present", "k", "npm run build --if-present", none),
        ("put k docker run --tty debian", "k", "docker run --tty debian", none),
        ("put k ssh -tt 10.0.0.1", "k", "ssh -tt 10.0.0.1", none),
        ("put k app --version 3", "k", "app --version 3", none),
        ("put k app --ip-version 4", "k", "app --ip-version 4", none),
    ] {
        assert_eq!(parse(line).unwrap(), Some(put(key, value, condition)), "{line}");
    }
}

#[test]
fn a_value_can_be_empty_or_start_with_spaces() {
    for (line, value) in [
        (r#"put --value "" k"#, ""),
        (r#"put --value="" k"#, ""),
        (r#"put -value ' v ' k"#, " v "),
        (r#"put --value "\u00e9\n" k"#, "é\n"),
        (r#"put --value -v -- k"#, "-v"),
    ] {
        let Some(Line::Run(command)) = parse(line).unwrap() else { panic!("{line}") };
        let Command::Put(put) = *command else { panic!("{line}") };
        assert_eq!((put.key, put.text, put.value), ("k".into(), Some(value.into()), None), "{line}");
    }
}

#[test]
fn a_probable_mistake_is_an_error_with_a_hint() {
    for (line, hint) in [
        ("put --if-absnt lock me", "'--if-absent'"),
        ("put -k v", "'-- -k'"),
        ("get --stael k", "'--stale'"),
        ("put lock me --if-absent", "before the key"),
        ("put lock me --if-version 3", "before the key"),
        ("put lock --value me", "before the key"),
        ("put lock me --if-absnt", "before the key"),
        ("put lock -if_absent me", "before the key"),
        ("put lock me --if-versoin=3", "before the key"),
        ("put session abc --tll 30s", "--tll would be part of the value"),
        ("put session --tlt 30s a b c", "before the key"),
        ("put session abc -TTL=30s", "before the key"),
        ("gte k", r#"did you mean "get"?"#),
        ("delte k", r#"did you mean "delete"?"#),
        ("; #fff; put z 1", "the rest of the line was not run"),
        ("frobnicate", "help lists the commands"),
        (r#"get "my key"#, r#"write "two words""#),
        ("get 'my key", r#"write "two words""#),
        (r#"get "my"key"#, r#"write "two words""#),
        (r#"get "\x""#, r#"write "two words""#),
    ] {
        let fault = parse(line).unwrap_err();
        assert!(fault.to_string().contains(hint), "{line}: {fault}");
        assert_eq!(fault.exit(), 2, "{line}");
    }
}

#[test]
fn other_commands_are_split_into_words() {
    let get = |key: &str, stale| {
        Line::Run(Box::new(Command::Get(Get { key: key.into(), stale, touch: None, snapshot: None })))
    };
    let run = |command| Line::Run(Box::new(command));
    for (line, want) in [
        ("get k", Some(get("k", false))),
        ("GET k --stale", Some(get("k", true))),
        ("get -stale k", Some(get("k", true))),
        ("get -- -k", Some(get("-k", false))),
        (r#"get "my key" --stale"#, Some(get("my key", true))),
        ("scan", Some(run(Command::Scan(Scan::default())))),
        (
            "scan user: -limit=3 --keys-only",
            Some(run(Command::Scan(Scan {
                positional: Some("user:".into()),
                limit: Some(3),
                keys_only: true,
                ..Scan::default()
            }))),
        ),
        ("cluster", Some(run(Command::Cluster))),
        ("stats", Some(run(Command::Stats))),
        ("q", Some(Line::Exit)),
        ("Quit", Some(Line::Exit)),
        ("h", Some(Line::Help)),
        ("   ", None),
    ] {
        assert_eq!(parse(line).unwrap(), want, "{line}");
    }
    assert!(matches!(parse("get --help"), Ok(Some(Line::Text(_)))));
    assert!(matches!(parse("put --help"), Ok(Some(Line::Text(_)))));
    for line in [
        "benchmark",
        "bench put -n 5",
        "del k",
        "delete k --if-match 0000000000000202",
        "export f",
        "import f",
    ] {
        assert!(matches!(parse(line), Ok(Some(Line::Run(_)))), "{line}");
    }
}

#[test]
fn an_invalid_command_is_an_error() {
    for (line, part) in [
        ("put", "<KEY>"),
        ("put --", "<KEY>"),
        ("put k", "<VALUE>"),
        ("put --if-match x k v", "invalid value 'x'"),
        ("put --if-match 0000000000000101 --if-absent k v", "cannot be used with"),
        ("put --value x k v", "cannot be used with"),
        ("get", "required"),
        ("get a b", "unexpected argument"),
        ("scan --limit x", "invalid value"),
        ("frobnicate", "unknown command"),
    ] {
        let fault = parse(line).unwrap_err();
        assert!(fault.to_string().contains(part), "{line}: {fault}");
        assert_eq!(fault.exit(), 2, "{line}");
    }
}

proptest! {
    #[test]
    fn splitting_keeps_all_text(line in "[a-z\"\\\\; \t{}:é-]{0,60}") {
        let segments = split(&line);
        for segment in &segments {
            let _ = parse(segment);
        }
        let kept: String = segments.concat().chars().filter(|c| !c.is_whitespace() && *c != ';').collect();
        let given: String = line.chars().filter(|c| !c.is_whitespace() && *c != ';').collect();
        prop_assert_eq!(kept, given);
    }

    #[test]
    fn arbitrary_text_does_not_panic(line in any::<String>()) {
        for segment in split(&line) {
            let _ = parse(segment);
        }
    }

    #[test]
    fn puts_are_parsed_correctly(puts in prop::collection::vec(
        ("[a-z:]{1,8}", "[a-z0-9{}:,=\\[\\] ]{0,12}", any::<bool>()), 1..6)) {
        // Values are JSON strings, or text without quotes and semicolons.
        let puts: Vec<(String, String)> = puts
            .into_iter()
            .map(|(key, text, quote)| {
                let value = if quote { serde_json::to_string(&format!("{text};\"{text}")).unwrap() } else { format!("x{}y", text) };
                (key, value)
            })
            .collect();
        let line: Vec<String> = puts.iter().map(|(key, value)| format!("put {key} {value}")).collect();
        let line = line.join(" ;");
        let segments = split(&line);
        prop_assert_eq!(segments.len(), puts.len());
        for (segment, (key, value)) in segments.into_iter().zip(puts) {
            prop_assert_eq!(parse(segment).unwrap(), Some(put(&key, &value, OnlyIf::default())));
        }
    }
}
