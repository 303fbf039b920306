//! Keeps foreign web pages out. A page in a developer's browser can send requests to `localhost` and to the whole private
//! network, where nodes often need no token.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::header;

use crate::error::{Error, Reason, Result, excerpt};

/// Fails if a browser has sent the request for a page of another origin.
pub(super) fn check_origin(request: &Request) -> Result<()> {
    let Some(foreign) = foreign_page(request) else { return Ok(()) };
    let message = format!(
        "the request comes from a foreign web page ({:?}); call the node from your server instead of the browser",
        excerpt(foreign)
    );
    Err(Error::new(Reason::PermissionDenied, message))
}

/// Fails unless the host is one of `names`, or can't belong to an attacker. Otherwise, a page could point its own name at
/// the node (DNS rebinding), and would then have the same origin.
pub(super) fn check_host(request: &Request, names: &[String]) -> Result<()> {
    let host = without_port(authority(request));
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_named = names.iter().any(|name| name.eq_ignore_ascii_case(host));
    if is_address || is_named || host.eq_ignore_ascii_case("localhost") {
        return Ok(());
    }
    let message = format!(
        "{:?} is not a name of this node; use its IP address, or add the name to its setting tls.names",
        excerpt(host)
    );
    Err(Error::new(Reason::PermissionDenied, message))
}

/// Returns the evidence that a request comes from a foreign page. Programs send none of these headers.
fn foreign_page(request: &Request) -> Option<&str> {
    if let Some(origin) = foreign_url(request, "origin") {
        return Some(origin);
    }
    // Frames, images and scripts are loaded without `Origin`, and could reveal whether a key exists.
    let headers = request.headers();
    if let Some(site) = headers.get("sec-fetch-site") {
        return match site.to_str().unwrap_or_default() {
            "same-origin" | "none" => None,
            other => Some(other),
        };
    }
    // Browsers only send that header with TLS or to localhost. Elsewhere, a frame looks like any other navigation.
    if headers.contains_key("upgrade-insecure-requests") {
        return Some("a navigation of unknown origin");
    }
    foreign_url(request, "referer")
}

/// Returns the first URL in the headers with this name that does not point to the address of the request.
fn foreign_url<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    let own = authority(request);
    for value in request.headers().get_all(name) {
        let url = value.to_str().unwrap_or_default();
        // The scheme is not compared, because a proxy may end TLS.
        let is_own = url.split('/').nth(2).is_some_and(|theirs| theirs.eq_ignore_ascii_case(own));
        if !is_own {
            return Some(url);
        }
    }
    None
}

/// Returns the host and the port that the client has addressed. HTTP/2 has them in the URI, and HTTP/1.1 in a header.
fn authority(request: &Request) -> &str {
    if let Some(authority) = request.uri().authority() {
        return authority.as_str();
    }
    request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default()
}

fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        // An IPv6 address has colons, too, but ends with a bracket.
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    /// Each line has the form `name: value`.
    fn request(host: &str, lines: &str) -> Request {
        let mut builder = axum::http::Request::builder().header(header::HOST, host);
        for line in lines.lines() {
            let (name, value) = line.split_once(": ").unwrap();
            builder = builder.header(name, value);
        }
        builder.body(Body::empty()).unwrap()
    }

    #[test]
    fn the_headers_of_a_browser_reveal_a_foreign_page() {
        for (lines, expected) in [
            ("", None),
            ("origin: https://KV1:8080", None),
            ("origin: http://kv1:81", Some("http://kv1:81")),
            ("origin: http://kv1:8080\norigin: null", Some("null")),
            ("origin: null\nsec-fetch-site: same-origin", Some("null")),
            ("sec-fetch-site: same-site", Some("same-site")),
            ("sec-fetch-site: none\nupgrade-insecure-requests: 1", None),
            ("upgrade-insecure-requests: 1", Some("a navigation of unknown origin")),
            ("referer: http://kv1:8080/", None),
            ("referer: http://evil/kv1:8080", Some("http://evil/kv1:8080")),
        ] {
            assert_eq!(foreign_page(&request("kv1:8080", lines)), expected, "{lines}");
        }
    }

    #[test]
    fn a_host_is_an_address_or_a_known_name() {
        let names = ["kv1".to_string()];
        for host in ["KV1:80", "localhost", "10.0.0.1:8080", "[::1]", "[::1]:80"] {
            assert!(check_host(&request(host, ""), &names).is_ok(), "{host}");
        }
        for host in ["", "kv2", "kv1.evil", "localhost.evil:80", "kv1:x"] {
            assert!(check_host(&request(host, ""), &names).is_err(), "{host}");
        }
    }
}
