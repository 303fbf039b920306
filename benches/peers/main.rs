//! Generates the same load for RushKV, etcd, Redis and a bare tonic echo server, which shows the upper limit for unary
//! gRPC calls. All servers are measured with the same runtime, connections, keys and values: [`load`] generates the
//! requests, and [`target`] sends them to each kind of server.
//!
//! `cargo run --release -p rushkv-benches` measures only the echo server. `benches/run compare` starts the other servers and calls
//! this program for each sample.

mod echo;
mod load;
mod redis;
mod target;
mod watch;

use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::load::Load;

pub type Failure = Box<dyn std::error::Error + Send + Sync>;
pub type Result<T> = std::result::Result<T, Failure>;

#[derive(Debug, Parser)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a server that returns each request
    ServeEcho { address: String },
    /// Write each key once
    Fill {
        #[command(flatten)]
        server: Server,
    },
    /// Keep watches open, and print a line once they have started
    Watch {
        #[command(flatten)]
        server: Server,
        trial: watch::Trial,
        #[arg(long, default_value_t = 1)]
        watchers: u64,
        #[arg(long, default_value_t = 5.0)]
        seconds: f64,
    },
    /// Run a load, and print the result as one line of JSON
    Run {
        #[command(flatten)]
        server: Server,
        work: Work,
        /// Number of clients; each sends its next request after the previous response
        #[arg(long, default_value_t = 64)]
        clients: u64,
        #[arg(long, default_value_t = 5.0)]
        seconds: f64,
        /// Total number of requests per second; latencies are measured from the scheduled start
        #[arg(long)]
        rate: Option<f64>,
    },
}

#[derive(Debug, Clone, Args)]
pub struct Server {
    target: TargetKind,
    /// HOST:PORT; separate several addresses by commas. For RushKV with TLS, the URL of the cluster with a token
    address: String,
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    #[arg(long, default_value_t = 128)]
    value_bytes: usize,
    /// Number of connections, but at least one per gRPC server; Redis has one per client
    #[arg(long, default_value_t = 2)]
    connections: usize,
    /// Make the RushKV client use a separate stream for each request
    #[arg(long)]
    unary: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TargetKind {
    /// RushKV's own client library
    Rushkv,
    /// A generated gRPC client for rushkv.v1
    Stock,
    /// A generated gRPC client for the API of the Go version
    Original,
    Etcd,
    Redis,
    Echo,
}

/// The kind of request to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Work {
    Put,
    /// Linearizable reads
    Get,
    /// 80 % gets and 20 % puts, with a zipfian distribution of keys
    Mixed,
    /// 128 puts in a batch, a transaction or a pipeline
    Batch,
    /// 16 SETs in one write (Redis only)
    Pipeline,
    /// Scans of 100 consecutive records
    Scan,
    /// Transactions that put two keys in different partitions, if there are at least four
    TxnPair,
    /// Transactions that put two of the same ten keys
    TxnHot,
}

#[tokio::main]
async fn main() -> Result<()> {
    match Cli::parse().command {
        Some(Command::ServeEcho { address }) => echo::serve(&address).await,
        Some(Command::Fill { server }) => load::fill(&server).await,
        Some(Command::Run { server, work, clients, seconds, rate }) => {
            let duration = Duration::from_secs_f64(seconds);
            println!("{}", Load { server, work, clients, duration, rate }.run().await?);
            Ok(())
        }
        Some(Command::Watch { server, trial, watchers, seconds }) => {
            watch::run(&server, trial, watchers, Duration::from_secs_f64(seconds)).await
        }
        None => measure_echo().await,
    }
}

/// An echo server in a separate process, which is stopped when this value is dropped.
struct EchoProcess(std::process::Child);

impl EchoProcess {
    fn start(address: &str) -> Result<EchoProcess> {
        let program = std::env::current_exe()?;
        Ok(EchoProcess(std::process::Command::new(program).args(["serve-echo", address]).spawn()?))
    }
}

impl Drop for EchoProcess {
    fn drop(&mut self) {
        // Ignore errors: these calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn measure_echo() -> Result<()> {
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let _server = EchoProcess::start(&address)?;
    let server = Server {
        target: TargetKind::Echo,
        address,
        keys: 100_000,
        value_bytes: 128,
        connections: 2,
        unary: false,
    };
    let started = Instant::now();
    while let Err(error) = load::fill(&server).await {
        if started.elapsed() > Duration::from_secs(10) {
            return Err(error);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for (work, clients) in [(Work::Put, 1), (Work::Put, 64), (Work::Put, 256), (Work::Batch, 64)] {
        let duration = Duration::from_secs(2);
        println!("{}", Load { server: server.clone(), work, clients, duration, rate: None }.run().await?);
    }
    Ok(())
}
