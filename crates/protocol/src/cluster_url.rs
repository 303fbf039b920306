//! The URL of a cluster, which contains everything that a client needs to connect with TLS.
//!
//! ```text
//! rushkv://TOKEN@db1:8080,db2:8080/?ca=HASH
//! ```
//!
//! - `TOKEN@`: the token of a user. It can be omitted.
//! - `db1:8080,db2:8080`: the addresses of some nodes. As in the URLs of PostgreSQL and MongoDB, there can be several.
//! - `ca=HASH`: the SHA-256 hash of the public key of the cluster's certificate authority (CA), in hexadecimal. Without
//!   it, the client trusts the CAs of the operating system.

use std::fmt;
use std::str::FromStr;

use crate::address::{HostPort, PORT_DEFAULT};
use crate::hex::{decode, encode};
use crate::token::Token;

/// Prefix of a cluster URL.
pub const SCHEME: &str = "rushkv://";

/// The URL of a cluster. It has no `Display`, because it may contain a token.
#[derive(Debug, Clone)]
pub struct ClusterUrl {
    /// The addresses of some nodes.
    pub addresses: Vec<HostPort>,
    pub token: Option<Token>,
    /// The SHA-256 hash of the cluster CA's public key. If `None`, the client trusts the operating system's CAs.
    pub ca_hash: Option<[u8; 32]>,
}

/// Names the part of a URL that is invalid. It does not quote the text, which may be part of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Invalid(&'static str);

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the URL of the cluster {}; use {SCHEME}TOKEN@HOST:PORT,HOST:PORT/?ca=HASH", self.0)
    }
}

impl std::error::Error for Invalid {}

impl ClusterUrl {
    /// Returns the text of the URL, including the token.
    pub fn expose(&self) -> String {
        let token = self.token.as_ref().map(|token| format!("{}@", token.expose())).unwrap_or_default();
        // In a URL, the `%` before an IPv6 zone is escaped as `%25` (RFC 6874).
        let address = |address: &HostPort| address.to_string().replace('%', "%25");
        let addresses = self.addresses.iter().map(address).collect::<Vec<_>>().join(",");
        let query = self.ca_hash.map(|hash| encode("?ca=", &hash)).unwrap_or_default();
        format!("{SCHEME}{token}{addresses}/{query}")
    }
}

impl FromStr for ClusterUrl {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<ClusterUrl, Invalid> {
        if text.trim().starts_with(['"', '\'']) {
            return Err(Invalid("starts with a quote that no shell has removed"));
        }
        let rest = text.trim().strip_prefix(SCHEME).ok_or(Invalid("does not start with rushkv://"))?;
        let (authority, query) = rest.split_once('?').unwrap_or((rest, ""));
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        let (token, addresses) = match authority.rsplit_once('@') {
            Some((token, addresses)) => (Some(token), addresses),
            None => (None, authority),
        };
        let parse = |address: &str| HostPort::parse(&address.replace("%25", "%"), Some(PORT_DEFAULT));
        let addresses = addresses.trim_end().strip_suffix(',').unwrap_or(addresses);
        let addresses: Result<Vec<HostPort>, _> = addresses.split(',').map(str::trim).map(parse).collect();
        let ca_hash = match query {
            "" => None,
            _ => Some(decode("ca=", query).ok_or(Invalid("has an invalid CA hash"))?),
        };
        Ok(ClusterUrl {
            addresses: addresses.map_err(|_| Invalid("has an invalid address"))?,
            token: token.map(str::parse::<Token>).transpose().map_err(|_| Invalid("has an invalid token"))?,
            ca_hash,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DIGITS: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

    fn address() -> impl Strategy<Value = HostPort> {
        let host = prop_oneof![
            "[a-z][a-z0-9-]{0,20}(\\.[a-z]{2,5}){0,2}",
            any::<std::net::Ipv4Addr>().prop_map(|ip| ip.to_string()),
            any::<std::net::Ipv6Addr>().prop_map(|ip| ip.to_string()),
            Just("fe80::1%eth0".to_string()),
        ];
        (host, any::<u16>()).prop_map(|(host, port)| HostPort { host, port })
    }

    proptest! {
        #[test]
        fn a_url_can_be_written_and_read(
            addresses in prop::collection::vec(address(), 1..5),
            token in any::<Option<[u8; 32]>>(),
            ca_hash in any::<Option<[u8; 32]>>(),
        ) {
            let token = token.map(|bits| encode(crate::token::PREFIX, &bits).parse().unwrap());
            let url = ClusterUrl { addresses, token, ca_hash };
            let read: ClusterUrl = url.expose().parse().unwrap();
            prop_assert_eq!(&read.addresses, &url.addresses);
            prop_assert_eq!(read.ca_hash, url.ca_hash);
            prop_assert_eq!(read.expose(), url.expose());
        }
    }

    #[test]
    fn a_url_contains_token_addresses_and_ca() {
        let text = format!("rushkv://rushkv-token-{DIGITS}@db1:8080,[::1]:8081/?ca={DIGITS}");
        let url: ClusterUrl = text.parse().unwrap();
        assert_eq!(
            url.addresses.iter().map(HostPort::to_string).collect::<Vec<_>>(),
            ["db1:8080", "[::1]:8081"]
        );
        assert_eq!(url.token.as_ref().unwrap().expose(), format!("rushkv-token-{DIGITS}"));
        assert_eq!(url.ca_hash.unwrap()[..3], [0x00, 0x11, 0x22]);
        assert_eq!(url.expose(), text);
        let short: ClusterUrl = "rushkv://db1".parse().unwrap();
        assert_eq!(short.expose(), "rushkv://db1:8080/");
    }

    #[test]
    fn urls_are_read_as_in_the_vectors_for_all_libraries() {
        for line in include_str!("../../../clients/vectors/urls.txt").replace("HEX", DIGITS).lines().skip(1) {
            let (text, expected) = line.split_once(' ').unwrap();
            let read = text.parse::<ClusterUrl>().map_or("invalid".into(), |url| url.expose());
            assert_eq!(read, expected, "{text}");
        }
    }

    #[test]
    fn errors_and_debug_output_do_not_contain_the_token() {
        let token = format!("rushkv-token-{DIGITS}");
        for (text, part) in [
            (format!("{token}@db1:8080"), "does not start"),
            (format!("https://{token}@db1:8080"), "does not start"),
            (format!("rushkv://{token}"), "address"),
            (format!("rushkv://{token}@"), "address"),
            (format!("rushkv://db1:8080/{token}"), "address"),
            (format!("rushkv://user:{token}@db1:8080"), "token"),
            (format!("rushkv://{token}!@db1:8080"), "token"),
            (format!("rushkv://db1:8080/?token={token}"), "CA hash"),
            (format!("rushkv://db1:8080/?ca={token}"), "CA hash"),
        ] {
            let error = text.parse::<ClusterUrl>().unwrap_err().to_string();
            assert!(error.contains(part) && !error.contains(&DIGITS[..8]), "{text}: {error}");
        }
        let url: ClusterUrl = format!("rushkv://{token}@db1:8080").parse().unwrap();
        assert!(!format!("{url:?}").contains(&DIGITS[..8]), "{url:?}");
    }
}
