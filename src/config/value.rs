//! Parses and validates individual values, regardless of their source.

use std::fmt;
use std::path::{Path, PathBuf};

use rushkv_protocol::address::{self, HostPort, PORT_DEFAULT};
use rushkv_protocol::{input, units};

use super::keys::Kind;
use super::problem::suggest;
use crate::budget::memory::{Amount, TOTAL_BYTES_MIN};
use crate::limits::NAME_BYTES_MAX;
use crate::storage;
use crate::tls::Transition;
pub use rushkv_protocol::units::show_size as show_bytes;

/// A value as written in its source, before validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RawValue {
    Text(String),
    /// An integer of any size; the key's rules limit its range.
    Integer(i128),
    List(Vec<RawValue>),
    /// A value of another type (float, boolean, date, table): the name of the type, and the value as written.
    Other(&'static str, String),
    /// The text of an environment variable or flag. The key determines its type.
    Untyped(String),
}

/// A validated value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Text(String),
    Number(u64),
    Bool(bool),
    List(Vec<String>),
}

/// The type of a field in [`Config`](super::Config).
pub(super) trait FromValue: Sized {
    /// Converts a validated value. Returns `None` if the key's [`Kind`] does not fit this type.
    fn from_value(value: Value) -> Option<Self>;
}

impl FromValue for String {
    fn from_value(value: Value) -> Option<Self> {
        if let Value::Text(text) = value { Some(text) } else { None }
    }
}

impl FromValue for u64 {
    fn from_value(value: Value) -> Option<Self> {
        if let Value::Number(number) = value { Some(number) } else { None }
    }
}

impl FromValue for bool {
    fn from_value(value: Value) -> Option<Self> {
        if let Value::Bool(value) = value { Some(value) } else { None }
    }
}

impl FromValue for u32 {
    fn from_value(value: Value) -> Option<Self> {
        u64::from_value(value)?.try_into().ok()
    }
}

impl FromValue for PathBuf {
    fn from_value(value: Value) -> Option<Self> {
        String::from_value(value).map(PathBuf::from)
    }
}

impl FromValue for HostPort {
    fn from_value(value: Value) -> Option<Self> {
        addr(&String::from_value(value)?).ok()
    }
}

impl FromValue for storage::Kind {
    fn from_value(value: Value) -> Option<Self> {
        let name = String::from_value(value)?;
        [Self::Fjall, Self::Sled].into_iter().find(|engine| engine.to_string() == name)
    }
}

impl FromValue for Transition {
    fn from_value(value: Value) -> Option<Self> {
        match String::from_value(value)?.as_str() {
            "accept" => Some(Self::Accept),
            "dial" => Some(Self::Dial),
            _ => None,
        }
    }
}

impl<T: FromValue> FromValue for Option<T> {
    fn from_value(value: Value) -> Option<Self> {
        match value {
            Value::Text(text) if text.is_empty() => Some(None),
            value => T::from_value(value).map(Some),
        }
    }
}

impl<T: FromValue> FromValue for Vec<T> {
    fn from_value(value: Value) -> Option<Self> {
        let Value::List(items) = value else { return None };
        items.into_iter().map(|item| T::from_value(Value::Text(item))).collect()
    }
}

/// Why a value is invalid, and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueError {
    pub message: String,
    pub hint: String,
}

impl From<address::Invalid> for ValueError {
    fn from(invalid: address::Invalid) -> ValueError {
        ValueError { message: invalid.message, hint: invalid.hint.to_string() }
    }
}

impl From<units::Invalid> for ValueError {
    fn from(invalid: units::Invalid) -> ValueError {
        ValueError { message: invalid.message, hint: invalid.hint.to_string() }
    }
}

fn invalid<T>(message: impl Into<String>, hint: impl Into<String>) -> Result<T, ValueError> {
    Err(ValueError { message: message.into(), hint: hint.into() })
}

impl fmt::Display for RawValue {
    /// Formats the value as TOML.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RawValue::Text(text) | RawValue::Untyped(text) => f.write_str(&quote(text)),
            RawValue::Integer(number) => number.fmt(f),
            RawValue::List(items) => {
                let items: Vec<String> = items.iter().map(ToString::to_string).collect();
                write!(f, "[{}]", items.join(", "))
            }
            RawValue::Other(_, text) => f.write_str(text),
        }
    }
}

impl fmt::Display for Value {
    /// Formats the value as TOML.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Text(text) => f.write_str(&quote(text)),
            Value::Number(number) => number.fmt(f),
            Value::Bool(value) => value.fmt(f),
            Value::List(items) => {
                let items: Vec<String> = items.iter().map(|item| quote(item)).collect();
                write!(f, "[{}]", items.join(", "))
            }
        }
    }
}

/// Formats `text` as a TOML basic string.
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            c if c.is_control() => out.push_str(&format!("\\u{:04X}", c as u32)),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Validates a value against the rules of `kind`.
pub fn accept(kind: Kind, raw: &RawValue) -> Result<Value, ValueError> {
    match kind {
        Kind::Name => text(raw).and_then(name).map(Value::Text),
        Kind::NameOrEmpty => match text(raw)? {
            "" => Ok(Value::Text(String::new())),
            input => name(input).map(Value::Text),
        },
        Kind::Addr => addr(text(raw)?).map(|addr| Value::Text(addr.to_string())),
        Kind::AddrOrEmpty => match text(raw)? {
            "" => Ok(Value::Text(String::new())),
            input => addr(input).map(|addr| Value::Text(addr.to_string())),
        },
        Kind::MetricsAddr => metrics_addr(text(raw)?).map(Value::Text),
        Kind::AddrList => addr_list(raw).map(Value::List),
        Kind::HostList => host_list(raw).map(Value::List),
        Kind::Dir => dir(exact_text(raw)?).map(Value::Text),
        Kind::FileOrEmpty => path(exact_text(raw)?).map(Value::Text),
        Kind::Bool => boolean(raw).map(Value::Bool),
        Kind::Number { min, max } => number(raw, min, max).map(Value::Number),
        Kind::Bytes { min } => bytes(raw, min).map(Value::Number),
        Kind::Memory => memory(raw).map(|amount| match amount {
            Amount::Auto => Value::Text("auto".to_string()),
            Amount::Percent(percent) => Value::Text(format!("{percent}%")),
            Amount::Bytes(size) => Value::Text(show_bytes(size)),
        }),
        Kind::Choice(words) => choice(text(raw)?, words).map(Value::Text),
        Kind::LogLevel => log_level(text(raw)?).map(Value::Text),
        Kind::Cluster(_) if let RawValue::Integer(number) = raw => {
            accept(kind, &RawValue::Text(number.to_string()))
        }
        Kind::Cluster(_) if let RawValue::Other("boolean", word) = raw => {
            accept(kind, &RawValue::Text(word.clone()))
        }
        Kind::Cluster(setting) => match setting.parse(text(raw)?) {
            Ok(value) => Ok(Value::Text(setting.show(value))),
            Err(hint) => invalid("is not a valid value", hint),
        },
    }
}

fn text(raw: &RawValue) -> Result<&str, ValueError> {
    exact_text(raw).map(str::trim)
}

fn exact_text(raw: &RawValue) -> Result<&str, ValueError> {
    match raw {
        RawValue::Text(text) | RawValue::Untyped(text) => Ok(text),
        RawValue::Integer(number) => {
            invalid("expected a string, found a number", format!("put it in quotes: \"{number}\""))
        }
        RawValue::List(_) => invalid("expected a string, found a list", "set a single value in quotes"),
        RawValue::Other(kind, _) => invalid(format!("expected a string, found a {kind}"), "put it in quotes"),
    }
}

fn name(input: &str) -> Result<String, ValueError> {
    let hint = format!(
        "use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-', starting with a letter or digit"
    );
    if input.is_empty() {
        return invalid("must not be empty", hint);
    }
    if input.len() > NAME_BYTES_MAX {
        return invalid(format!("is {} bytes long", input.len()), hint);
    }
    if !input.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return invalid("does not start with a letter or digit", hint);
    }
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    match input.chars().find(|c| !is_allowed(*c)) {
        Some(c) => invalid(format!("contains {c:?}"), hint),
        None => Ok(input.to_string()),
    }
}

/// Parses an address. The port is optional.
pub fn addr(input: &str) -> Result<HostPort, ValueError> {
    Ok(HostPort::parse(address::bare(input)?, Some(PORT_DEFAULT))?)
}

fn metrics_addr(input: &str) -> Result<String, ValueError> {
    if input.eq_ignore_ascii_case("auto") {
        return Ok("auto".to_string());
    }
    if input.is_empty() || units::switch(input) == Ok(false) {
        return Ok("off".to_string());
    }
    match address::split(address::bare(input)?)? {
        (host, Some(port)) => Ok(HostPort { host, port }.to_string()),
        (_, None) => invalid("has no port", "use host:port, \"auto\" or \"off\""),
    }
}

/// Splits a list from an environment variable or flag. It is written either as `a,b` or, as in a file, as `["a", "b"]`.
fn untyped_list(list: &str) -> Vec<&str> {
    let quotes = ['"', '\''];
    let bare = list.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    // An IPv6 address is also enclosed in brackets, so brackets are a list only if they are empty or contain quotes.
    let items = bare.filter(|bare| bare.trim().is_empty() || bare.contains(quotes)).unwrap_or(list);
    items.split(',').map(|item| item.trim().trim_matches(quotes)).filter(|item| !item.is_empty()).collect()
}

/// Returns the items of a list of strings. The hint contains an example.
fn list<'a>(raw: &'a RawValue, hint: &str) -> Result<Vec<&'a str>, ValueError> {
    match raw {
        RawValue::List(items) => items.iter().map(text).collect(),
        RawValue::Untyped(list) | RawValue::Text(list) => Ok(untyped_list(list)),
        RawValue::Integer(_) => invalid("expected a list, found a number", hint),
        RawValue::Other(kind, _) => invalid(format!("expected a list, found a {kind}"), hint),
    }
}

/// Adds the invalid list item to the error message.
fn in_list(item: &str, error: impl Into<ValueError>) -> ValueError {
    let ValueError { message, hint } = error.into();
    ValueError { message: format!("{}: {message}", quote(item)), hint }
}

fn host_list(raw: &RawValue) -> Result<Vec<String>, ValueError> {
    let items = list(raw, "use [\"db.example.com\", \"10.0.0.2\"]")?;
    let host = |item: &&str| match address::split(item).map_err(|error| in_list(item, error))? {
        (host, None) => Ok(host),
        (host, Some(_)) => invalid(format!("{} has a port", quote(item)), format!("use {}", quote(&host))),
    };
    items.iter().map(host).collect()
}

fn addr_list(raw: &RawValue) -> Result<Vec<String>, ValueError> {
    let items = list(raw, "use [\"10.0.0.2:8080\", \"10.0.0.3:8080\"]")?;
    let mut peers: Vec<String> = Vec::with_capacity(items.len());
    for item in items {
        let peer = addr(item).map_err(|error| in_list(item, error))?;
        if peer.port == 0 || peer.is_wildcard() {
            return invalid(
                format!("{} is not an address to connect to", quote(item)),
                "use the address that the node listens on",
            );
        }
        let peer = peer.to_string();
        if peers.contains(&peer) {
            return invalid(format!("{} is listed twice", quote(&peer)), "list each node once");
        }
        peers.push(peer);
    }
    Ok(peers)
}

fn dir(input: &str) -> Result<String, ValueError> {
    if input.trim().is_empty() {
        return invalid(
            "must not be empty",
            "set a directory that only this node uses, such as \"/var/lib/rushkv\"",
        );
    }
    path(input)
}

fn path(input: &str) -> Result<String, ValueError> {
    match input::check_path(Path::new(input)) {
        Ok(()) => Ok(input.to_string()),
        Err(hint) => invalid("has stray characters", hint),
    }
}

fn boolean(raw: &RawValue) -> Result<bool, ValueError> {
    let word = match raw {
        RawValue::Text(text) | RawValue::Untyped(text) => text.clone(),
        other => other.to_string(),
    };
    Ok(units::switch(&word)?)
}

fn integer(raw: &RawValue) -> Result<i128, ValueError> {
    const HINT: &str = "set an integer without quotes";
    match raw {
        RawValue::Integer(number) => Ok(*number),
        RawValue::Untyped(text) | RawValue::Text(text) => match text.trim().parse() {
            Ok(number) => Ok(number),
            Err(_) => invalid("is not an integer", "set an integer"),
        },
        RawValue::List(_) => invalid("expected an integer, found a list", HINT),
        RawValue::Other(kind, _) => invalid(format!("expected an integer, found a {kind}"), HINT),
    }
}

fn number(raw: &RawValue, min: u64, max: u64) -> Result<u64, ValueError> {
    match u64::try_from(integer(raw)?) {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => invalid("is out of range", format!("use a number from {min} to {max}")),
    }
}

fn bytes(raw: &RawValue, min: u64) -> Result<u64, ValueError> {
    const HINT: &str = "use a number of bytes, or a string such as \"128MiB\" or \"1GiB\"";
    let size = match raw {
        RawValue::Integer(number) => u64::try_from(*number).ok(),
        RawValue::Text(text) | RawValue::Untyped(text) => Some(units::size(text)?),
        RawValue::List(_) => return invalid("expected a size, found a list", HINT),
        RawValue::Other(kind, _) => return invalid(format!("expected a size, found a {kind}"), HINT),
    };
    // Sizes are limited to the range of TOML integers, so that `--print-config` can print every valid size.
    match size.filter(|size| i64::try_from(*size).is_ok()) {
        Some(size) if size >= min => Ok(size),
        Some(_) => invalid("is too small", format!("use at least {}", show_bytes(min))),
        None => invalid("is not a valid size", HINT),
    }
}

/// Parses the amount of memory for the node.
pub fn memory(raw: &RawValue) -> Result<Amount, ValueError> {
    const HINT: &str = "use a size such as \"1GiB\", a percentage such as \"50%\", or \"auto\"";
    if let RawValue::Text(text) | RawValue::Untyped(text) = raw {
        let text = text.trim();
        if text.eq_ignore_ascii_case("auto") {
            return Ok(Amount::Auto);
        }
        if let Some(percent) = text.strip_suffix('%') {
            return match percent.trim().parse() {
                Ok(percent @ 1..=100) => Ok(Amount::Percent(percent)),
                _ => invalid("is not a percentage from 1% to 100%", HINT),
            };
        }
        if !text.starts_with(|c: char| c.is_ascii_digit()) {
            return invalid("is not an amount of memory", HINT);
        }
    }
    bytes(raw, TOTAL_BYTES_MIN).map(Amount::Bytes)
}

fn choice(input: &str, words: &[&'static str]) -> Result<String, ValueError> {
    if let Some(word) = words.iter().find(|word| word.eq_ignore_ascii_case(input)) {
        return Ok(word.to_string());
    }
    let list = words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(", ");
    match suggest(input, words.iter().copied()) {
        Some(word) => invalid("unknown value", format!("did you mean {}? Valid values: {list}", quote(word))),
        None => invalid("unknown value", format!("valid values: {list}")),
    }
}

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Validates a log level or a list of levels per module. This check is stricter than `Targets`, which would interpret
/// a mistyped level as a module name.
fn log_level(input: &str) -> Result<String, ValueError> {
    const HINT: &str = "use error, warn, info, debug, trace or off, or a list such as \
                           \"info,rushkv_raft=debug\"";
    let mut parts = Vec::new();
    for part in input.strip_suffix(',').unwrap_or(input).split(',') {
        let (module, level) = match part.split_once('=') {
            Some((module, level)) => (Some(module.trim()), level),
            None => (None, part),
        };
        let level = level.trim().to_ascii_lowercase();
        let level = if level == "warning" { "warn" } else { level.as_str() };
        if let Some(module) = module {
            let is_module = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':');
            if module.is_empty() || !module.chars().all(is_module) {
                return invalid(format!("{module:?} is not a module name"), HINT);
            }
        }
        if !LEVELS.contains(&level) {
            let hint = match suggest(level, LEVELS) {
                Some(meant) => format!("did you mean \"{meant}\"?"),
                None => HINT.to_string(),
            };
            return invalid(format!("{level:?} is not a log level"), hint);
        }
        parts.push(module.map_or(level.to_string(), |module| format!("{module}={level}")));
    }
    Ok(parts.join(","))
}
