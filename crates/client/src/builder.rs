//! The settings of a client.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rushkv_protocol::Trust;
use rushkv_protocol::cluster_url::{ClusterUrl, SCHEME};
use rushkv_protocol::error::{Error, Reason, Result, invalid};
use rushkv_protocol::token::{self, Token};

use crate::discovery::Discovery;
use crate::endpoints::Pool;
use crate::lease::Leases;
use crate::routes::Routes;
use crate::safe_retries::{RequestIds, Revisions};
use crate::telemetry::RetryLog;
use crate::topology::Follower;
use crate::{CONNECT_TIMEOUT_DEFAULT, CONNECTIONS_DEFAULT, Client, Inner, TIMEOUT_DEFAULT, TIMEOUT_MAX};

/// Maximum number of connections to each endpoint.
const CONNECTIONS_MAX: usize = 10_000;

/// Settings for a new [`Client`].
///
/// ```no_run
/// use std::time::Duration;
///
/// use rushkv_client::Client;
///
/// # fn example() -> rushkv_client::error::Result<()> {
/// let client = Client::builder()
///     .endpoint("db1:8080")
///     .endpoint("db2:8080")
///     .timeout(Duration::from_secs(2))
///     .build()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Builder {
    pub(crate) endpoints: Vec<String>,
    pub(crate) timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) unreachable_after: Duration,
    pub(crate) connections: usize,
    pub(crate) pipelined: bool,
    /// `None` for connections without TLS.
    pub(crate) trust: Option<Trust>,
    pub(crate) token: Option<Token>,
    /// Where the token can be read again.
    pub(crate) token_file: Option<PathBuf>,
    /// The id of the cluster, and the addresses that another client has learned from it.
    pub(crate) known_nodes: Option<(String, Vec<String>)>,
    /// The first invalid setting, which [`build`](Builder::build) reports.
    pub(crate) invalid: Option<Error>,
}

impl Default for Builder {
    fn default() -> Builder {
        Builder {
            endpoints: Vec::new(),
            timeout: TIMEOUT_DEFAULT,
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            unreachable_after: Duration::MAX,
            connections: CONNECTIONS_DEFAULT,
            pipelined: true,
            trust: None,
            token: None,
            token_file: None,
            known_nodes: None,
            invalid: None,
        }
    }
}

impl Builder {
    /// Adds the address of a node, several addresses separated by commas, or the URL of a cluster.
    ///
    /// An address has the form `host:port`. The port defaults to [`PORT_DEFAULT`](crate::PORT_DEFAULT). IPv6 addresses
    /// with a port need brackets: `[::1]:8080`. Specify several nodes so that the client keeps working while one of
    /// them is down.
    ///
    /// `unix:/path` connects to a node on the same machine through its Unix socket. This node then forwards all calls.
    ///
    /// A URL of the form `rushkv://TOKEN@host:port,host:port/?ca=HASH` also enables TLS, and sets the token and the
    /// certificate authority.
    #[must_use]
    pub fn endpoint(mut self, endpoint: &str) -> Builder {
        // Report a misplaced token as an invalid URL, because that error does not reveal the token.
        if endpoint.contains(SCHEME)
            || (endpoint.contains('@') && !endpoint.starts_with("unix:/"))
            || endpoint.contains(token::PREFIX)
        {
            return match endpoint.parse::<ClusterUrl>() {
                Ok(url) => self.add_url(url),
                Err(invalid) => self.reject(&invalid),
            };
        }
        let names = endpoint.split(',').map(str::trim).filter(|name| !name.is_empty());
        self.endpoints.extend(names.map(String::from));
        self
    }

    /// Adds the addresses in a URL, and uses its token and its certificate authority.
    #[cfg(feature = "admin")]
    #[must_use]
    pub fn url(self, url: ClusterUrl) -> Builder {
        self.add_url(url)
    }

    fn add_url(mut self, url: ClusterUrl) -> Builder {
        self.endpoints.extend(url.addresses.iter().map(ToString::to_string));
        self.trust = url.ca_hash.map(Trust::KeyHash).or(self.trust).or(Some(Trust::System));
        self.token_file.take_if(|_| url.token.is_some());
        self.token = url.token.or(self.token);
        self
    }

    /// Connects with TLS, and trusts the certificate authorities in this PEM file. Needs the feature `tls`.
    ///
    /// `rushkvctl secret ca` prints the certificate authority of a cluster. The file is read when you call
    /// [`build`](Builder::build).
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Builder {
        self.trust = Some(Trust::File(path.into()));
        self
    }

    /// Connects with TLS like a node with this secret file. The client then has full access without a token.
    #[cfg(feature = "admin")]
    #[must_use]
    pub fn secret_file(mut self, path: impl Into<PathBuf>) -> Builder {
        self.trust = Some(Trust::Secret(path.into()));
        self
    }

    /// Sets the token that identifies the user.
    ///
    /// The client sends it with every call, but only over TLS or through a Unix socket.
    #[must_use]
    pub fn token(mut self, token: &str) -> Builder {
        self.token_file = None;
        match token.trim().parse::<Token>() {
            Ok(token) => self.token = Some(token),
            Err(invalid) => return self.reject(&invalid),
        }
        self
    }

    /// Reads the token from a file: now, and again whenever a node rejects it.
    ///
    /// So you can replace the token with another one of the same user while the program runs. Calls, locks and watches
    /// continue if the file changes before the old token ends, or up to two seconds later.
    #[must_use]
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Builder {
        let path = path.into();
        match crate::credential::read_token(&path) {
            Ok(token) => self.token = Some(token),
            Err(why) => return self.reject(&why),
        }
        // The program may change its directory, and a pipe can be read only once.
        self.token_file = std::path::absolute(path).ok().filter(|path| path.is_file());
        self
    }

    fn reject(mut self, invalid: &dyn std::fmt::Display) -> Builder {
        self.invalid.get_or_insert_with(|| Error::new(Reason::InvalidArgument, invalid.to_string()));
        self
    }

    /// Sets the timeout of each call, including all of its attempts. The default is [`TIMEOUT_DEFAULT`].
    ///
    /// For a scan, the timeout limits each wait for more records, not the whole scan.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Builder {
        self.timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets the timeout for opening a connection. The default is [`CONNECT_TIMEOUT_DEFAULT`].
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Builder {
        self.connect_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets how long a call is retried if no node responds at all.
    ///
    /// By default, calls are retried until their timeout, so that they succeed if a node restarts in the meantime. A
    /// shorter time suits interactive programs, where a wrong address is more likely than a restart.
    #[must_use]
    pub fn unreachable_after(mut self, duration: Duration) -> Builder {
        self.unreachable_after = duration;
        self
    }

    /// Sets the number of connections to each endpoint. The default is [`CONNECTIONS_DEFAULT`], the minimum is 1, and the
    /// maximum is 10,000.
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Builder {
        self.connections = connections;
        self
    }

    /// Sets whether gets, puts and deletes share one gRPC stream per connection.
    ///
    /// The default is true, because a shared stream costs much less than one stream per call. The stream is opened
    /// after the first few calls. Set this to false if a proxy has to distribute individual calls among nodes.
    #[must_use]
    pub fn pipelined(mut self, pipelined: bool) -> Builder {
        self.pipelined = pipelined;
        self
    }

    /// Creates the client. It connects when you make the first call.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidArgument`](Reason::InvalidArgument) if there is no endpoint, or if a setting is invalid.
    pub fn build(mut self) -> Result<Client> {
        if let Some(invalid) = self.invalid.take() {
            return Err(invalid);
        }
        if self.connections > CONNECTIONS_MAX {
            return invalid(format!("connections is {}; the limit is {CONNECTIONS_MAX}", self.connections));
        }
        let pool = Pool::new(&self)?;
        let timeout = self.timeout;
        let (routes, revisions) = (Routes::default(), Revisions::default());
        let inner = Inner {
            pool,
            discovery: Discovery::default(),
            routes,
            topology: Follower::default(),
            leases: Leases::default(),
            revisions,
            request_ids: RequestIds::new()?,
            retry_log: RetryLog::default(),
            settings: self,
        };
        Ok(Client { inner: Arc::new(inner), timeout, is_traced: true })
    }
}
