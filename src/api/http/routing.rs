//! Finds the route of a request without waiting.
//!
//! axum runs a handler only when its future is polled, which is too late for admission. So the handlers here do no work:
//! each one only names its target.

use std::future::ready;
use std::marker::PhantomData;

use axum::body::Body;
use axum::http::{HeaderValue, Method as Verb, Request, Uri, header};
use axum::routing::{MethodFilter, on};
use axum::{Extension, Router};
use futures_util::FutureExt as _;
use tonic::codegen::Service as _;

/// A verb, a path and their target. The path is a pattern of axum. A route for `GET` also serves `HEAD`.
pub(super) type Route<T> = (Verb, String, T);

/// The result of [`Table::find`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lookup<T> {
    Found(T),
    /// The path has routes only for other verbs. `allowed` lists them, for the header `Allow`.
    WrongVerb {
        allowed: HeaderValue,
    },
    UnknownPath,
}

/// Maps verbs and paths to targets.
pub(super) struct Table<T> {
    router: Router,
    target: PhantomData<T>,
}

impl<T: Clone + Send + Sync + 'static> Table<T> {
    /// # Panics
    /// Panics if two routes overlap, or if a verb is not a standard one.
    pub fn new(routes: Vec<Route<T>>) -> Table<T> {
        let mut router: Router = Router::new();
        for (verb, path, target) in routes {
            let filter = MethodFilter::try_from(verb).expect("the verb is a standard one");
            router = router.route(&path, on(filter, move || ready(Extension(target))));
        }
        // This prepares the handlers once, and not for each request.
        Table { router: router.with_state(()), target: PhantomData }
    }

    pub fn find(&self, verb: &Verb, uri: &Uri) -> Lookup<T> {
        let mut probe = Request::new(Body::empty());
        *probe.method_mut() = verb.clone();
        *probe.uri_mut() = uri.clone();
        let routed = self.router.clone().call(probe).now_or_never();
        let Ok(mut response) = routed.expect("no handler waits");
        if let Some(target) = response.extensions_mut().remove::<T>() {
            return Lookup::Found(target);
        }
        match response.headers_mut().remove(header::ALLOW) {
            Some(allowed) => Lookup::WrongVerb { allowed },
            None => Lookup::UnknownPath,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This test has no runtime, so it also shows that a lookup needs none.
    #[test]
    fn a_request_finds_its_target_or_the_allowed_verbs() {
        let table = Table::new(vec![
            (Verb::GET, "/kv/{*key}".into(), "get"),
            (Verb::PUT, "/kv/{*key}".into(), "put"),
            (Verb::GET, "/kv".into(), "scan"),
        ]);
        for (verb, uri, expected) in [
            (Verb::GET, "/kv/a//b%ff", Lookup::Found("get")),
            (Verb::HEAD, "/kv/a", Lookup::Found("get")),
            (Verb::PUT, "/kv/a?ttl=1s", Lookup::Found("put")),
            (Verb::GET, "/kv?prefix=a", Lookup::Found("scan")),
            (Verb::POST, "/kv/a", Lookup::WrongVerb { allowed: HeaderValue::from_static("GET,HEAD,PUT") }),
            (Verb::PUT, "/kv/", Lookup::UnknownPath),
            (Verb::GET, "/other", Lookup::UnknownPath),
            (Verb::OPTIONS, "*", Lookup::UnknownPath),
        ] {
            assert_eq!(table.find(&verb, &Uri::from_static(uri)), expected, "{verb} {uri}");
        }
    }
}
