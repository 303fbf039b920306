//! Converts the output of `etcdctl get -w json` to the JSON lines that `import` reads, one key at a time.

use std::fmt;
use std::io::{self, BufReader, Read, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::jsonl;
use rushkv_protocol::limits::{check_key, check_value};

const EXPECTED: &str = "the output of etcdctl get -w json";

/// What a conversion has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub converted: u64,
    pub unsupported: u64,
    /// `etcdctl get --keys-only` looks like keys whose values are empty.
    pub has_values: bool,
}

#[derive(Debug)]
pub(super) enum Failure {
    Invalid(String),
    Io(io::Error),
}

/// etcd omits fields that are empty or 0.
#[derive(Deserialize)]
struct KeyValue {
    key: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    lease: i64,
}

/// Returns whether the first line of a file looks like that of `etcdctl -w json`.
pub(super) fn is_start_of_response(line: &[u8]) -> bool {
    line.starts_with(br#"{"header":"#)
}

/// Writes a line for each key that RushKV can store as it is. Passes each other key to `reject`, with the reason.
pub(super) fn convert(
    input: impl Read,
    mut output: impl Write,
    mut reject: impl FnMut(&[u8], &str),
) -> Result<Summary, Failure> {
    let (mut summary, mut line, mut failed_write) = (Summary::default(), Vec::new(), None);
    let mut accept = |KeyValue { key, value, lease }| {
        let decode =
            |name, text| STANDARD.decode(text).map_err(|error| format!("a {name} is not Base64: {error}"));
        let (key, value) = (decode("key", key)?, decode("value", value)?);
        summary.has_values |= !value.is_empty();
        let too_large = check_key(&key).and(check_value(&value)).err().map(|error| error.message);
        // Without its owner's renewals, such a key would stay for ever.
        if let Some(why) = too_large.or((lease != 0).then(|| "it has a lease".into())) {
            summary.unsupported += 1;
            reject(&key, &why);
            return Ok(());
        }
        summary.converted += 1;
        line.clear();
        jsonl::encode(&key, &value, None, &mut line);
        output.write_all(&line).map_err(|error| failed_write.insert(error).to_string())
    };
    let mut json = serde_json::Deserializer::from_reader(BufReader::new(input));
    let read = json.deserialize_map(Response(&mut accept)).and_then(|count| json.end().map(|()| count));
    let count = match (read, failed_write) {
        (_, Some(error)) => return Err(Failure::Io(error)),
        (Err(error), None) if error.is_io() => return Err(Failure::Io(error.into())),
        (Err(error), None) => {
            return Err(Failure::Invalid(format!("{:.200}; expected {EXPECTED}", error.to_string())));
        }
        (Ok(count), None) => count,
    };
    let found = summary.converted + summary.unsupported;
    if found != count {
        let hint = "run etcdctl get without --limit and --count-only";
        return Err(Failure::Invalid(format!("it contains {found} of {count} keys; {hint}")));
    }
    output.flush().map_err(Failure::Io)?;
    Ok(summary)
}

type Accept<'a> = &'a mut dyn FnMut(KeyValue) -> Result<(), String>;

/// Reads the whole response, and returns the number of keys in the range that it is for.
struct Response<'a>(Accept<'a>);

impl<'de> Visitor<'de> for Response<'_> {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<u64, A::Error> {
        let (mut has_header, mut count) = (false, 0);
        while let Some(name) = fields.next_key::<String>()? {
            has_header |= name == "header";
            match name.as_str() {
                "kvs" => fields.next_value_seed(List(&mut *self.0))?,
                "count" => count = fields.next_value()?,
                "header" | "more" => drop(fields.next_value::<IgnoredAny>()?),
                // The output of other commands has a header, too, and would look like an empty range.
                other => return Err(de::Error::custom(format!("unknown field {other:?}"))),
            }
        }
        if has_header { Ok(count) } else { Err(de::Error::missing_field("header")) }
    }
}

/// Reads the list of keys, which may be larger than the memory.
struct List<'a>(Accept<'a>);

impl<'de> DeserializeSeed<'de> for List<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for List<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element()? {
            self.0(item).map_err(de::Error::custom)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines and the rejected keys, or the problem.
    fn run(input: &str) -> Result<(String, Vec<String>), String> {
        let (mut lines, mut rejected) = (Vec::new(), Vec::new());
        match convert(input.as_bytes(), &mut lines, |key, why| {
            rejected.push(format!("{}: {why}", key.escape_ascii()))
        }) {
            Ok(_) => Ok((String::from_utf8(lines).unwrap(), rejected)),
            Err(failure) => Err(format!("{failure:?}")),
        }
    }

    #[test]
    fn converts_what_can_be_stored_and_names_the_rest() {
        let large = STANDARD.encode(vec![0; (1 << 20) + 1]);
        let keys = format!(
            r#"{{"key":"YQ==","version":1,"value":"/w=="}},{{"key":"Yg=="}},{{"key":"Yw==","lease":-7}},{{"key":"ZA==","value":"{large}"}}"#
        );
        let (lines, rejected) =
            run(&format!(r#"{{"header":{{"revision":5}},"kvs":[{keys}],"count":4}}"#)).unwrap();
        assert_eq!(lines, "{\"key\":\"a\",\"value_base64\":\"/w==\"}\n{\"key\":\"b\",\"value\":\"\"}\n");
        assert_eq!(rejected, ["c: it has a lease", "d: the value is 1048577 bytes; the limit is 1048576"]);
        assert_eq!(run("{\"header\":{}}\n"), Ok((String::new(), Vec::new())));
    }

    #[test]
    fn refuses_incomplete_and_other_files() {
        for (input, problem) in [
            (r#"{"header":{},"kvs":[{"key":"YQ=="}],"more":true,"count":9}"#, "1 of 9 keys"),
            (r#"{"header":{},"kvs":[{"key":"YQ=="}"#, "EOF"),
            (r#"{"header":{}}{"header":{}}"#, "trailing"),
            (r#"{"header":{},"kvs":[{"key":"?"}],"count":1}"#, "not Base64"),
            (r#"{"key":"k","value":"v"}"#, "unknown field"),
            (r#"{"header":{},"members":[{"ID":1}]}"#, "members"),
            (r#"{"header":{},"deleted":2}"#, "deleted"),
            ("{}", "header"),
            ("", "EOF"),
        ] {
            assert!(run(input).unwrap_err().contains(problem), "{input}");
        }
    }
}
