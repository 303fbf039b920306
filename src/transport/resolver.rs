//! Resolves the names of other nodes, so that DNS that is slow or down does not separate nodes that have connected once.
//!
//! Each use of a name starts a lookup, unless one is running. A lookup outlasts the attempt to connect that has started
//! it, so a later attempt gets its result. If it is late or fails, the last known addresses are used. They may be
//! outdated, but the handshake checks which node responds there. After a restart, the address from which a node connects is its last known one.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rushkv_protocol::address::HostPort;
use rushkv_protocol::rpc::dns;
use tokio::time::{Instant, timeout_at};

use crate::limits::MEMBERS_MAX;

/// A lookup is late after this time. It leaves the other half of the timeout for opening a connection.
const LATE_AFTER: Duration = Duration::from_millis(500);

/// The maximum number of remembered names. It has room for all members, and for the setting `peers`.
const NAMES_MAX: usize = 4 * MEMBERS_MAX;

/// The addresses of a name, or why there are none.
type Found = Result<Vec<SocketAddr>, String>;

/// The lookups and the last known addresses of names.
#[derive(Debug)]
pub(super) struct Resolver {
    look_up: fn(HostPort) -> BoxFuture<'static, Found>,
    /// By `host:port`.
    names: Mutex<HashMap<String, Name>>,
}

#[derive(Debug, Clone)]
struct Name {
    /// The newest lookup, which may have ended.
    lookup: Shared<BoxFuture<'static, Found>>,
    late_at: Instant,
    /// The result of the last successful lookup before that one. Empty if there was none.
    known: Vec<SocketAddr>,
    /// Whether a late or failed lookup was logged, and none has succeeded in time since.
    is_reported: bool,
}

impl Default for Resolver {
    fn default() -> Resolver {
        let look_up = |HostPort { host, port }| {
            async move { dns::resolve(&host, port).await.map_err(|error| error.to_string()) }.boxed()
        };
        Resolver { look_up, names: Mutex::default() }
    }
}

impl Resolver {
    /// Returns the addresses of a `host:port`. If none are known, it waits for the lookup, so the caller needs a
    /// deadline.
    pub(super) async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let name = self.start_lookup(address)?;
        match self.wait(address, &name).await {
            Some(found) => Ok(found),
            None => name.lookup.await.map_err(io::Error::other),
        }
    }

    /// Like [`Resolver::resolve`], but returns `None` instead of waiting for a late lookup.
    pub(super) async fn resolve_promptly(&self, address: &str) -> Option<Vec<SocketAddr>> {
        self.wait(address, &self.start_lookup(address).ok()?).await
    }

    /// Records where the node at `address` has connected from, unless another address is known.
    pub(super) fn suggest(&self, address: &str, ip: IpAddr) {
        let (Ok(parsed), Ok(_)) = (HostPort::parse(address, None), self.start_lookup(address)) else {
            return;
        };
        if let Some(name) = self.names.lock().get_mut(address).filter(|name| name.known.is_empty()) {
            name.known = vec![SocketAddr::new(ip.to_canonical(), parsed.port)];
        }
    }

    /// Starts a lookup, unless one is running. A lookup that hangs therefore occupies only one thread.
    fn start_lookup(&self, address: &str) -> io::Result<Name> {
        let mut names = self.names.lock();
        let (known, is_reported) = match names.get(address) {
            None => (Vec::new(), false),
            Some(name) => match name.lookup.peek() {
                None => return Ok(name.clone()),
                Some(found) => (found.as_ref().unwrap_or(&name.known).clone(), name.is_reported),
            },
        };
        // An operator can make this node connect to any address.
        if names.len() >= NAMES_MAX {
            names.retain(|_, name| name.lookup.peek().is_none());
        }
        if names.len() >= NAMES_MAX {
            return Err(io::Error::other(format!("{NAMES_MAX} lookups of names have not finished")));
        }
        let parsed = HostPort::parse(address, None)
            .map_err(|error| io::Error::other(format!("invalid address {address:?}: {error}")))?;
        let lookup = (self.look_up)(parsed).shared();
        tokio::spawn(lookup.clone());
        let name = Name { lookup, late_at: Instant::now() + LATE_AFTER, known, is_reported };
        names.insert(address.to_string(), name.clone());
        Ok(name)
    }

    /// Returns the result of the lookup or, if it is late or fails, the last known addresses.
    async fn wait(&self, address: &str, name: &Name) -> Option<Vec<SocketAddr>> {
        let late = || Err("the name server is slow".to_string());
        let found = timeout_at(name.late_at, name.lookup.clone()).await.unwrap_or_else(|_| late());
        let was_reported = (self.names.lock().get_mut(address))
            .is_some_and(|name| std::mem::replace(&mut name.is_reported, found.is_err()));
        if let Err(why) = &found
            && !was_reported
        {
            tracing::warn!(address, why, last_known = ?name.known, "can't resolve the name of a node: check DNS");
        }
        found.ok().or_else(|| Some(name.known.clone())).filter(|addresses| !addresses.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::{sleep, timeout};

    use super::*;

    const NAME: &str = "node.test:1";
    const SLOW: Duration = Duration::from_secs(5);

    thread_local! {
        /// How long a lookup takes, and the last byte of the address that it finds, if any.
        static SERVER: Cell<(Duration, Option<u8>)> = const { Cell::new((Duration::ZERO, None)) };
        static LOOKUPS: Cell<u32> = const { Cell::new(0) };
    }

    fn at(last_byte: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, last_byte], 1))]
    }

    fn resolver() -> Resolver {
        let look_up = |_| {
            LOOKUPS.set(LOOKUPS.get() + 1);
            let (delay, found) = SERVER.get();
            async move {
                sleep(delay).await;
                found.map(at).ok_or_else(|| "no such name".to_string())
            }
            .boxed()
        };
        Resolver { look_up, ..Resolver::default() }
    }

    /// Resolves the name within the timeout for a connection.
    async fn attempt(resolver: &Resolver) -> Option<Vec<SocketAddr>> {
        timeout(Duration::from_secs(1), resolver.resolve(NAME)).await.ok()?.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_serves_a_later_attempt() {
        let resolver = resolver();
        SERVER.set((SLOW, Some(1)));
        assert_eq!(resolver.resolve_promptly(NAME).await, None);
        assert_eq!(attempt(&resolver).await, None);
        sleep(SLOW).await;
        SERVER.set((SLOW, Some(2)));
        assert_eq!(attempt(&resolver).await, Some(at(1)));
        sleep(SLOW).await;
        assert_eq!(attempt(&resolver).await, Some(at(2)), "the address has changed");
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_address_is_used_only_while_lookups_fail_or_hang() {
        let resolver = resolver();
        assert_eq!(attempt(&resolver).await, None);
        for (found, expected) in [(Some(1), 1), (None, 1), (None, 1), (Some(2), 2)] {
            SERVER.set((Duration::ZERO, found));
            assert_eq!(attempt(&resolver).await, Some(at(expected)));
        }

        SERVER.set((Duration::from_secs(3600), None));
        LOOKUPS.set(0);
        let started = Instant::now();
        for _ in 0..100 {
            assert_eq!(attempt(&resolver).await, Some(at(2)));
        }
        assert!(started.elapsed() < LATE_AFTER * 2, "only the first attempt waits");
        assert_eq!(LOOKUPS.get(), 1);
    }
}
