//! Runs the real daemon as a child process, on loopback unless configured otherwise.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rushkv::proto::v1::InfoRequest;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::tls::{self, Tls};
use rushkv::transport::{self, Dialer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::{Channel, Endpoint};

pub use crate::ports::{HTTP_OFFSET, free_port};
use crate::time_limits::scaled;

/// Environment variable that names the secret file.
pub const SECRET_FILE: &str = "RUSHKV__SECURITY__SECRET_FILE";

/// Environment variable that shortens the pauses of background loops: see `crates/base/src/dev_build.rs`. Set it to 1
/// to run the tests with the real pauses, as `make test-system` does.
const LOOP_SPEEDUP: &str = "RUSHKV_LOOP_SPEEDUP";

/// Time limit for a daemon to start serving.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for calls. It is longer than any call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Timeout for a response from the HTTP port.
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Daemon {
    child: Option<Child>,
    pub port: u16,
    pub data_dir: PathBuf,
    pub name: String,
    host: String,
    namespace: Option<String>,
    engine: &'static str,
    log: PathBuf,
    env: Vec<(&'static str, String)>,
    open_files: Option<u32>,
    /// Connects to the daemon over TLS.
    dialer: Option<Dialer>,
}

impl Daemon {
    /// Creates a daemon without starting it. Its log is written next to `data_dir`.
    pub fn new(data_dir: &Path, engine: &'static str) -> Daemon {
        let log = data_dir.with_extension("log");
        Daemon {
            child: None,
            port: free_port(),
            data_dir: data_dir.to_path_buf(),
            name: "node1".into(),
            host: "127.0.0.1".into(),
            namespace: None,
            engine,
            log,
            // The default depends on the machine.
            env: vec![("RUSHKV__MEMORY", "256MiB".into())],
            open_files: None,
            dialer: None,
        }
    }

    /// Writes the log to another file.
    pub fn log_to(mut self, path: &Path) -> Daemon {
        self.log = path.to_path_buf();
        self
    }

    /// Sets the node's name, which is `node1` by default.
    pub fn with_name(mut self, name: &str) -> Daemon {
        self.name = name.to_string();
        self
    }

    /// Runs the daemon in a network namespace with this address, which only the test can reach.
    pub fn on_host(mut self, namespace: &str, address: &str) -> Daemon {
        (self.host, self.namespace) = (address.to_string(), Some(namespace.to_string()));
        self.env("RUSHKV__SECURITY__INSECURE", "true")
    }

    /// Starts the daemon with this secret file.
    pub fn with_secret(mut self, file: &Path) -> Daemon {
        self.connect_over_tls(file);
        self.env(SECRET_FILE, file.to_str().unwrap())
    }

    /// Makes the test connect over TLS, like another node with this secret file.
    pub fn connect_over_tls(&mut self, secret_file: &Path) {
        let secret_file = secret_file.to_path_buf();
        let settings = tls::Settings { secret_file, names: Vec::new(), certificate: None, transition: None };
        let tls = Tls::new(settings).unwrap().expect("the secret file exists");
        self.dialer = Some(Dialer::new(transport::Options::default(), Some(tls)));
    }

    /// Enables the HTTP port, which is off by default.
    pub fn with_http(self) -> Daemon {
        let address = format!("{}:{}", self.host, self.port + HTTP_OFFSET);
        self.env("RUSHKV__METRICS__ADDR", &address)
    }

    /// Updates the HTTP port. Call this after changing `port`.
    pub fn set_http_address(&mut self) {
        let address = format!("{}:{}", self.host, self.port + HTTP_OFFSET);
        self.set("RUSHKV__METRICS__ADDR", Some(&address));
    }

    /// Sends a GET request to the HTTP port. Returns the status and the body.
    pub async fn http(&self, path: &str) -> (u16, String) {
        let answer = self.request_http(path).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").expect("the response has headers");
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_string())
    }

    async fn request_http(&self, path: &str) -> std::io::Result<String> {
        let ask = async {
            let address = (self.host.as_str(), self.port + HTTP_OFFSET);
            let mut stream = tokio::net::TcpStream::connect(address).await?;
            let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.map(|_| answer)
        };
        let answer = tokio::time::timeout(HTTP_TIMEOUT, ask).await;
        answer.unwrap_or_else(|_| panic!("no response for {path}:\n{}", self.log()))
    }

    /// Returns the value of a series (name and labels), or `None` if the endpoint does not respond.
    pub async fn sample(&self, series: &str) -> Option<u64> {
        let text = self.request_http("/metrics").await.ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        line.and_then(|number| number.parse().ok())
    }

    /// Returns the gRPC address as `host:port`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Sends SIGSTOP. The node stops responding, but its connections stay open.
    pub fn pause(&self) {
        self.signal(rustix::process::Signal::STOP);
    }

    pub fn resume(&self) {
        self.signal(rustix::process::Signal::CONT);
    }

    fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(self.child.as_ref().expect("the daemon is running"));
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: &'static str, value: &str) -> Daemon {
        self.env.push((name, value.to_string()));
        self
    }

    /// Limits the number of open files.
    pub fn open_files(mut self, most: u32) -> Daemon {
        self.open_files = Some(most);
        self
    }

    /// Sets or removes an environment variable. The change takes effect the next time the daemon starts.
    pub fn set(&mut self, name: &'static str, value: Option<&str>) {
        self.env.retain(|(known, _)| *known != name);
        self.env.extend(value.map(|value| (name, value.to_string())));
    }

    /// Returns the program to run: the build under test, unless `RUSHKV_PROGRAM` names another one (such as the released
    /// one). A start with a crash point always uses the build under test, because the released one has none.
    fn program(&self) -> PathBuf {
        let has_crash_point = self.env.iter().any(|(name, _)| *name == "RUSHKV_CRASH_AT");
        match std::env::var_os("RUSHKV_PROGRAM") {
            Some(other) if !has_crash_point => other.into(),
            _ => crate::program("rushkv"),
        }
    }

    pub fn start(&mut self) {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&self.log).unwrap();
        self.start_with_stderr(log.into());
    }

    /// Starts the daemon with its log going elsewhere than to the file that [`Daemon::log`] reads.
    pub fn start_with_stderr(&mut self, stderr: Stdio) {
        assert!(self.child.is_none());
        let program = self.program();
        let mut command = match &self.namespace {
            // The shell replaces itself with the program, which keeps the process id.
            None if let Some(most) = self.open_files => {
                let mut command = Command::new("sh");
                command.args(["-c", &format!("ulimit -n {most}; exec \"$0\" \"$@\"")]).arg(program);
                command
            }
            None => Command::new(program),
            // nsenter replaces itself with the program, which keeps the process id. `ip netns exec` would also copy the
            // mounts, which would keep file systems busy when other tests try to unmount them.
            Some(namespace) => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--net=/run/netns/{namespace}")).arg(program);
                command
            }
        };
        let child = command
            .arg(format!("-id={}", self.name))
            .arg(format!("-addr={}", self.host))
            .arg(format!("-port={}", self.port))
            .arg(format!("-data={}", self.data_dir.display()))
            .env("RUSHKV__STORAGE__ENGINE", self.engine)
            .env("RUSHKV__METRICS__ADDR", "off")
            .env("RUSHKV__STORAGE__DISK_RESERVE", "0")
            .env(LOOP_SPEEDUP, std::env::var(LOOP_SPEEDUP).as_deref().unwrap_or("5"))
            .envs(self.env.iter().map(|(name, value)| (*name, value)))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr)
            .spawn()
            .unwrap();
        self.child = Some(child);
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the daemon is running").id()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the daemon is running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM. Returns the exit code.
    pub fn stop(&mut self) -> Option<i32> {
        let mut child = self.child.take().expect("the daemon is running");
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return status.code();
            }
            if Instant::now() > deadline {
                child.kill().unwrap();
                panic!("the daemon did not stop within a minute:\n{}", self.log());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits until the process exits on its own. Returns the exit code.
    pub fn wait_for_exit(&mut self, within: Duration) -> Option<i32> {
        let mut child = self.child.take().expect("the daemon is running");
        let deadline = Instant::now() + within;
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return status.code();
            }
            if Instant::now() > deadline {
                child.kill().unwrap();
                panic!("the daemon did not exit:\n{}", self.log());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns whether the process has exited without being stopped by the test.
    pub fn has_exited(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_some())
    }

    /// Returns everything that the daemon has logged so far. While it runs, its newest lines may still be queued.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns a channel that connects when it is first used.
    pub fn channel(&self) -> Channel {
        if let Some(dialer) = &self.dialer {
            return dialer.channel(&self.address()).unwrap();
        }
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address())).unwrap();
        // Set a timeout, so that a call that hangs fails the test with a useful message.
        endpoint.timeout(CALL_TIMEOUT).connect_lazy()
    }

    /// Waits until every partition has a leader. Returns how long that took.
    pub async fn wait_until_serving(&mut self) -> Duration {
        let started = Instant::now();
        loop {
            let mut client = ClusterClient::new(self.channel());
            match client.info(InfoRequest {}).await.map(tonic::Response::into_inner) {
                Ok(info)
                    if info.partitions_with_leader == info.partition_count && !info.leader.is_empty() =>
                {
                    return started.elapsed();
                }
                answer if started.elapsed() > scaled(START_TIMEOUT) => {
                    panic!("the daemon does not serve: {answer:?}\n{}", self.log())
                }
                _ => {}
            }
            if let Some(status) = self.child.as_mut().expect("the daemon is running").try_wait().unwrap() {
                panic!("the daemon exited with {status}:\n{}", self.log());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The test did not stop the daemon, probably because it failed. The process must not outlive the test.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
