//! Node addresses, which consist of a host and a port.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::error::excerpt;
use crate::limits::HOST_BYTES_MAX;

/// The port that a node listens on by default, the same as in the original Go version.
pub const PORT_DEFAULT: u16 = 8080;

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// A host name, an IPv4 address or an IPv6 address without brackets.
    pub host: String,
    /// The port. 0 is only valid for listening, and selects a free port.
    pub port: u16,
}

/// The reason why a string is not a valid address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invalid {
    /// What is wrong with the address, such as `has no host`.
    pub message: String,
    /// How to fix the address.
    pub hint: &'static str,
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.hint)
    }
}

impl std::error::Error for Invalid {}

fn invalid<T>(message: impl Into<String>, hint: &'static str) -> Result<T, Invalid> {
    Err(Invalid { message: message.into(), hint })
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl HostPort {
    /// Parses `host:port` or `[v6]:port`. The port can be omitted if there is a default port.
    ///
    /// # Errors
    ///
    /// Fails if the host or the port is invalid, or if the port is missing.
    pub fn parse(text: &str, port_default: Option<u16>) -> Result<HostPort, Invalid> {
        let (host, port) = split(text)?;
        match port.or(port_default) {
            Some(port) => Ok(HostPort { host, port }),
            None => invalid("has no port", HINT),
        }
    }

    /// Returns whether the address can only be reached from this host.
    pub fn is_loopback(&self) -> bool {
        match IpAddr::from_str(&self.host) {
            Ok(ip) => ip.to_canonical().is_loopback(),
            Err(_) => is_localhost(&self.host),
        }
    }

    /// Returns whether the address stands for all interfaces. Such an address is only valid for listening.
    pub fn is_wildcard(&self) -> bool {
        IpAddr::from_str(&self.host).is_ok_and(|ip| ip.to_canonical().is_unspecified())
    }
}

/// Removes what people type around an address: white space, `http://` and a `/` at the end.
///
/// # Errors
///
/// Fails if the address has another scheme.
pub fn bare(text: &str) -> Result<&str, Invalid> {
    let text = text.trim();
    match text.split_once("://") {
        None => Ok(text.trim_end_matches('/')),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => Ok(rest.trim_end_matches('/')),
        Some((scheme, _)) => invalid(format!("starts with \"{}://\"", excerpt(scheme)), HINT),
    }
}

/// Returns whether a host name stands for the loopback interface (RFC 6761).
pub fn is_localhost(host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    host == "localhost" || host.ends_with(".localhost")
}

/// Returns the canonical form of an address, which is the same however the address is written. Two members can't have
/// addresses with the same canonical form. Don't connect to the canonical form: `localhost` resolves to 127.0.0.1 and
/// to ::1, so both have the same form.
///
/// The metadata group uses this function to decide which nodes may join. The result must therefore depend only on
/// `address`, and never on a resolver, and it must not change between versions.
pub fn canonical(address: &str) -> String {
    match HostPort::parse(address, None) {
        Ok(HostPort { host, port }) => HostPort { host: canonical_host(&host), port }.to_string(),
        Err(_) => address.to_string(),
    }
}

fn canonical_host(host: &str) -> String {
    let ip = match IpAddr::from_str(host) {
        Ok(ip) => ip.to_canonical(),
        Err(_) if is_localhost(host) => IpAddr::from(Ipv4Addr::LOCALHOST),
        Err(_) => return host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase(),
    };
    // A connection to a wildcard address reaches the loopback interface, too.
    match ip.is_unspecified() || ip == Ipv6Addr::LOCALHOST {
        true => Ipv4Addr::LOCALHOST.to_string(),
        false => ip.to_string(),
    }
}

const HINT: &str = "use host:port, such as \"10.0.0.1:8080\" or \"[::1]:8080\"";

/// Splits an address into its host, without brackets, and its port, if it has one.
///
/// # Errors
///
/// Fails if the host or the port is invalid.
pub fn split(input: &str) -> Result<(String, Option<u16>), Invalid> {
    if input.is_empty() {
        return invalid("must not be empty", HINT);
    }
    // A link-local address can end with a zone: `fe80::1%eth0`.
    let is_v6 = |text: &str| Ipv6Addr::from_str(text.split('%').next().unwrap_or_default()).is_ok();
    if is_v6(input) {
        return Ok((input.to_string(), None));
    }
    let (host, port) = match input.strip_prefix('[') {
        Some(rest) => {
            let Some((inside, after)) = rest.split_once(']') else {
                return invalid("has a '[' without a ']'", HINT);
            };
            if !is_v6(inside) {
                return invalid(format!("{:?} is not an IPv6 address", excerpt(inside)), HINT);
            }
            match after.strip_prefix(':') {
                Some(port) => (inside, Some(port)),
                None if after.is_empty() => (inside, None),
                None => return invalid(format!("has {:?} after the ']'", excerpt(after)), HINT),
            }
        }
        None => match input.split_once(':') {
            Some((_, port)) if port.contains(':') => {
                return invalid("contains more than one ':' but is not an IPv6 address", HINT);
            }
            Some((host, port)) => (host, Some(port)),
            None => (input, None),
        },
    };
    if !is_v6(host) {
        check_host(host)?;
    }
    Ok((host.to_string(), port.map(parse_port).transpose()?))
}

fn check_host(host: &str) -> Result<(), Invalid> {
    const HINT: &str = "use a host name or an IP address";
    if IpAddr::from_str(host).is_ok() {
        return Ok(());
    }
    if host.is_empty() {
        return invalid("has no host", "use a host name or an IP address");
    }
    if host.len() > HOST_BYTES_MAX {
        return invalid(format!("the host is {} bytes long", host.len()), HINT);
    }
    let labels = host.strip_suffix('.').unwrap_or(host).split('.');
    let is_label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && !label.starts_with('-')
            && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
    };
    if !labels.clone().all(is_label) {
        return invalid(format!("{:?} is not a valid host name", excerpt(host)), HINT);
    }
    // The last label of a host name is never a number, so this is an invalid IPv4 address.
    if labels.clone().next_back().is_some_and(|label| label.chars().all(|c| c.is_ascii_digit())) {
        return invalid(
            format!("{:?} is not a valid IPv4 address", excerpt(host)),
            "use four numbers from 0 to 255",
        );
    }
    Ok(())
}

/// Parses a port.
///
/// # Errors
///
/// Fails if `input` is not a number from 0 to 65535.
pub fn parse_port(input: &str) -> Result<u16, Invalid> {
    let is_number = !input.is_empty() && input.chars().all(|c| c.is_ascii_digit());
    match (is_number, input.parse()) {
        (true, Ok(port)) => Ok(port),
        (true, Err(_)) => {
            invalid(format!("port {} is too large", excerpt(input)), "use a port from 1 to 65535")
        }
        (false, _) => {
            invalid(format!("port {:?} is not a number", excerpt(input)), "use a port from 1 to 65535")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed() {
        for (text, want) in [
            ("localhost:8080", Some("localhost:8080")),
            ("localhost", Some("localhost:7")),
            ("[::1]:8081", Some("[::1]:8081")),
            ("[::1]", Some("[::1]:7")),
            ("::1", Some("[::1]:7")),
            ("[fe80::1%eth0]:1", Some("[fe80::1%eth0]:1")),
            ("127.0.0.1:0", Some("127.0.0.1:0")),
            ("", None),
            (":8080", None),
            ("db:65536", None),
            ("db:port", None),
            ("db:", None),
            ("a:1:2", None),
            ("[::1", None),
            ("user@db:1", None),
            ("db:1/path", None),
            ("300.0.0.1", None),
        ] {
            let parsed = HostPort::parse(text, Some(7)).ok().map(|address| address.to_string());
            assert_eq!(parsed.as_deref(), want, "{text:?}");
        }
        assert_eq!(HostPort::parse("db", None).unwrap_err().message, "has no port");
    }

    #[test]
    fn all_spellings_of_an_address_have_the_same_form() {
        for (form, spellings) in [
            (
                "127.0.0.1:8080",
                &[
                    "localhost:8080",
                    "LocalHost.:8080",
                    "node1.localhost:8080",
                    "127.0.0.1:08080",
                    "[::1]:8080",
                    "[0:0:0:0:0:0:0:1]:8080",
                    "[::ffff:127.0.0.1]:8080",
                    "0.0.0.0:8080",
                    "[::]:8080",
                ][..],
            ),
            ("kv1.example:8080", &["kv1.example:8080", "KV1.Example.:8080"]),
            ("[fd00::1]:8080", &["[FD00:0::1]:8080"]),
            ("10.0.0.1:8080", &["[::ffff:10.0.0.1]:8080"]),
            // These are different addresses.
            ("127.0.0.1:8081", &["localhost:8081"]),
            ("127.0.0.2:8080", &["127.0.0.2:8080"]),
            ("kv1:8080", &["kv1:8080"]),
            // A member without an address.
            ("", &[""]),
        ] {
            for spelling in spellings {
                assert_eq!(canonical(spelling), form, "{spelling}");
            }
        }
    }
}
