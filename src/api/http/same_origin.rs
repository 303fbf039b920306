//! Keeps foreign web pages out. A page in a developer's browser can send requests to `localhost` and to the whole private
//! network, where nodes often need no token.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::header;

use crate::error::{Error, Reason, Result, excerpt};

/// Returns the host and the port that the client has addressed.
fn authority(request: &Request) -> &str {
    let header = || request.headers().get(header::HOST)?.to_str().ok();
    request.uri().authority().map(|it| it.as_str()).or_else(header).unwrap_or_default()
}

/// Fails if a browser has sent the request for a page of another origin.
pub(super) fn check_origin(request: &Request) -> Result<()> {
    let all = |name| request.headers().get_all(name).into_iter().map(|it| it.to_str().unwrap_or_default());
    // The scheme is not compared, because a proxy may end TLS.
    let is_own =
        |url: &&str| url.split('/').nth(2).is_some_and(|it| it.eq_ignore_ascii_case(authority(request)));
    // Frames, images and scripts are loaded without `Origin`, and could reveal whether a key exists.
    let site = || match all("sec-fetch-site").next() {
        Some("same-origin" | "none") => None,
        // Browsers only send that header with TLS or to localhost. Elsewhere, a frame looks like any other navigation.
        None if all("upgrade-insecure-requests").next().is_some() => Some("a navigation of unknown origin"),
        None => all("referer").find(|it| !is_own(it)),
        other => other,
    };
    let Some(foreign) = all("origin").find(|it| !is_own(it)).or_else(site) else { return Ok(()) };
    let message = format!(
        "the request comes from a foreign web page ({:?}); call the node from your server instead of the browser",
        excerpt(foreign)
    );
    Err(Error::new(Reason::PermissionDenied, message))
}

/// Fails unless the host is one of `names`, or can't belong to an attacker. Otherwise, a page could point its own name at
/// the node (DNS rebinding), and would then have the same origin.
pub(super) fn check_host(request: &Request, names: &[String]) -> Result<()> {
    let authority = authority(request);
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let is_host = |name: &str| name.eq_ignore_ascii_case(host);
    if is_host("localhost")
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || names.iter().any(|it| is_host(it))
    {
        return Ok(());
    }
    let message = format!(
        "{:?} is not a name of this node; use its IP address, or add the name to its setting tls.names",
        excerpt(host)
    );
    Err(Error::new(Reason::PermissionDenied, message))
}
