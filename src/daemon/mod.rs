//! The `rushkv` daemon, from parsing its arguments to its exit code.
//!
//! [`run`] parses the arguments, loads the configuration, starts logging, binds the ports, and opens the node.
//! [`lifecycle`] then runs the node and its servers until a signal arrives. This module only turns a node into a
//! process and keeps the service manager informed. See [`crate::config`] for the configuration, [`crate::node`] for the
//! node and [`crate::api`] for its API.

mod admin_socket;
mod allocator;
pub(crate) mod args;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod generate;
mod hang_detector;
mod lifecycle;
mod listeners;
mod logging;
mod outbox;
mod process;
mod recover;
mod reload;
mod salvage;
mod security;
mod servers;
pub(crate) mod stderr;
mod systemd;

use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use tracing::{Level, error, info, warn};

use crate::api::server::grpc;
use crate::budget::memory::Memory;
use crate::cluster::options::{Options, Security};
use crate::config::{self, Config, LoadedConfig, Problem, Sources};
use crate::node::{Node, recorded_name};
use crate::supervisor::Failure;
use crate::tls::SetupError;
use crate::{dev_build, disk, error, limits, metrics};
use admin_socket::AdminSocket;
use args::Args;
use lifecycle::{Exit, Lifecycle, Timing};
use reload::Reloader;
use servers::Ports;

/// Exit code of a process that failed. The log contains the reason.
pub const EXIT_FAILED: u8 = 1;

/// Exit code for an invalid configuration (`EX_CONFIG` in sysexits.h). Restarting the process does not help.
pub const EXIT_CONFIG: u8 = 78;

/// Time for blocking tasks to finish after everything else has been closed.
const RUNTIME_GRACE: Duration = Duration::from_secs(1);

/// Runs the daemon with the process's arguments, and returns the exit code.
pub fn run() -> ExitCode {
    let code = run_command();
    process::flush_output();
    code
}

fn run_command() -> ExitCode {
    let args = match Args::parse_from(std::env::args_os()) {
        Ok(args) => args,
        Err(error) => {
            // clap also returns the output of --help and --version as an error, with its own exit code. Ignore errors
            // from printing, such as a closed pipe.
            match error.use_stderr() {
                true => logging::write_plain(Level::ERROR, error.to_string().trim_end()),
                false => drop(error.print()),
            }
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(EXIT_FAILED));
        }
    };
    if let Some(kind) = args.generate {
        return exit_code(generate::write(kind, &mut io::stdout().lock()));
    }
    // Let only the owner access the data directory and its copies, regardless of the umask that the process inherited.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    match &args.command {
        Some(args::Command::Recover(step)) => return recover::run(step),
        Some(args::Command::Salvage(args)) => return salvage::run(args),
        None => {}
    }
    let sources = Sources::of_process(args.config.clone(), args.flags());
    let loaded = match config::load(&sources) {
        Ok(loaded) => loaded,
        Err(problems) => return report_problems(&problems),
    };
    if args.print_config {
        return exit_code(io::stdout().lock().write_all(config::print(&loaded).as_bytes()));
    }
    if args.check_config {
        return check(&loaded);
    }
    start(sources, loaded)
}

fn report_problems(problems: &[Problem]) -> ExitCode {
    for problem in problems {
        logging::write_plain(Level::ERROR, &problem.to_string());
    }
    let count = match problems.len() {
        1 => "1 problem".to_string(),
        count => format!("{count} problems"),
    };
    logging::write_plain(Level::ERROR, &format!("rushkv: invalid configuration: {count}"));
    exit_code_for(problems.iter().filter_map(|problem| problem.errno))
}

/// Returns the exit code after the configuration or the secret file could not be used. If that can pass without a change
/// to them, the service manager has to try again.
fn exit_code_for(errnos: impl IntoIterator<Item = i32>) -> ExitCode {
    use rustix::io::Errno;
    let passing = [Errno::IO, Errno::STALE, Errno::TIMEDOUT, Errno::NOTCONN, Errno::NOMEM, Errno::NFILE];
    let may_pass = errnos.into_iter().any(|errno| passing.contains(&Errno::from_raw_os_error(errno)));
    ExitCode::from(if may_pass { EXIT_FAILED } else { EXIT_CONFIG })
}

/// Reports whether a node with these settings can start. This also depends on the secret file.
fn check(loaded: &LoadedConfig) -> ExitCode {
    let warnings = match security::check(loaded) {
        Ok(warnings) => warnings,
        Err(reason) => {
            logging::write_plain(Level::ERROR, &reason);
            logging::write_plain(Level::ERROR, "rushkv: invalid configuration: 1 problem");
            return ExitCode::from(EXIT_CONFIG);
        }
    };
    for warning in loaded.warnings.iter().map(Problem::to_string).chain(warnings) {
        logging::write_plain(Level::WARN, &format!("warning: {warning}"));
    }
    exit_code(writeln!(io::stdout(), "The configuration is valid ({}).", files_read(loaded)))
}

fn files_read(loaded: &LoadedConfig) -> String {
    let files: Vec<String> = loaded.files.iter().map(|path| path.display().to_string()).collect();
    match files.is_empty() {
        true => "no configuration file".to_string(),
        false => format!("read {}", files.join(", ")),
    }
}

/// Converts the result of writing to standard output to an exit code. A closed pipe is not an error: the reader just
/// needs no more output.
fn exit_code(result: io::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.kind() == ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(error) => {
            logging::write_plain(Level::ERROR, &format!("rushkv: can't write to standard output: {error}"));
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Sets up the process and runs the node.
fn start(sources: Sources, mut loaded: LoadedConfig) -> ExitCode {
    if let Some(name) = recorded_name(&loaded.config.data_dir).filter(|_| loaded.keeps_recorded_name()) {
        loaded.config.node_id = name;
    }
    let configured = allocator::configure(loaded.config.memory_bytes);
    process::abort_on_panic();
    let level = match logging::init(&loaded.config.log_level, &loaded.config.log_format) {
        Ok(level) => level,
        Err(error) => {
            logging::write_plain(Level::ERROR, &format!("rushkv: can't start logging: {error}"));
            return ExitCode::from(EXIT_FAILED);
        }
    };
    log_start(&loaded);
    if let Err(error) = configured {
        warn!(%error, "can't change the allocator settings: the node may use more memory than usual");
    }
    let security = match security::decide(&loaded) {
        Ok(security) => security,
        Err(SetupError { message, errno }) => {
            error!("{message}");
            systemd::Notifier::from_env().status(&message);
            return exit_code_for(errno);
        }
    };
    let open_files = process::raise_open_files().unwrap_or_else(|error| {
        warn!(%error, "can't raise the limit on open files");
        process::open_files()
    });
    let connections_max = process::connections_max(open_files);
    tracing::debug!(?open_files, connections_max, "limit on open files");
    let runtime = match runtime(&Memory::of(loaded.config.memory_bytes)) {
        Ok(runtime) => runtime,
        Err(error) => {
            error!(%error, "can't start the runtime");
            return ExitCode::from(EXIT_FAILED);
        }
    };
    match runtime.block_on(serve(sources, loaded, security, level, connections_max)) {
        Exit::Stopped => {
            runtime.shutdown_timeout(RUNTIME_GRACE);
            ExitCode::SUCCESS
        }
        Exit::Restart => {
            runtime.shutdown_timeout(RUNTIME_GRACE);
            let error = process::reexec(&[]);
            logging::write_plain(
                Level::ERROR,
                &format!("rushkv: can't restart automatically: {error}; start it again"),
            );
            ExitCode::from(EXIT_FAILED)
        }
        // Exit immediately. After a failure, data that is still in memory must not be written. All acknowledged writes
        // are in the log.
        Exit::Forced | Exit::Failed(_) => process::exit(EXIT_FAILED),
        Exit::Misconfigured(_) => process::exit(EXIT_CONFIG),
    }
}

fn log_start(loaded: &LoadedConfig) {
    let config = &loaded.config;
    let remark = match dev_build::IS_UNOPTIMISED {
        true => " (unoptimised build, several times slower than that of `make build`)",
        false => "",
    };
    info!(
        version = env!("CARGO_PKG_VERSION"),
        node = config.node_id,
        data_dir = %config.data_dir.display(),
        engine = %config.engine,
        memory = config::value::show_bytes(config.memory_bytes),
        config = files_read(loaded),
        "starting rushkv{remark}",
    );
    for warning in &loaded.warnings {
        warn!("{warning}");
    }
}

/// Binds the ports, opens the node and runs it until it stops.
async fn serve(
    sources: Sources,
    loaded: LoadedConfig,
    security: Security,
    level: logging::LevelHandle,
    connections_max: usize,
) -> Exit {
    let notifier = systemd::Notifier::from_env();
    let failed = |reason: String| {
        error!("{reason}");
        notifier.status(&reason);
        Exit::Failed(reason)
    };
    // Install the signal handlers first, so that no signal terminates the process without a clean shutdown.
    let mut requests = match process::Signals::new() {
        Ok(requests) => requests,
        Err(error) => return failed(format!("can't install signal handlers: {error}")),
    };
    let config = loaded.config.clone();
    // A name waits for DNS, which may hang.
    let bound = tokio::select! {
        bound = bind(&config) => bound,
        () = async { while let process::Request::Reload = process::Requests::next(&mut requests).await {} } => return Exit::Stopped,
    };
    let (ports, port) = match bound {
        Ok(bound) => bound,
        Err(reason) => return failed(reason),
    };
    if let Err(reason) = prepare_data_dir(&config.data_dir) {
        return failed(reason);
    }
    let registry = metrics::new_registry();
    let grpc_metrics = match stderr::register(&registry).and_then(|()| metrics::Grpc::register(&registry)) {
        Ok(metrics) => metrics,
        Err(error) => return failed(format!("can't register metrics: {error}")),
    };
    let is_newly_secured = security::is_newly_secured(&config, &security);
    let options = Options { security: security.clone(), is_newly_secured, ..config.node_options(port) };
    let grpc_ports = 1 + usize::from(config.plaintext_addr.is_some());
    let grpc_options = grpc::Options {
        connections_max,
        // `connections_max` sets aside descriptors for incomplete handshakes: one for every four connections. This
        // limit applies per gRPC port, so split those descriptors equally among the ports.
        handshakes_max: limits::HANDSHAKES_MAX.min(connections_max / 4 / grpc_ports),
        stream_bytes_max: options.memory.stream_bytes_max,
        request_bytes_max: options.memory.request_bytes_max,
        response_bytes_max: options.memory.response_bytes_max,
        drain: servers::DRAIN,
        host_names: (loaded.tls_settings().names.into_iter())
            .chain(config.plaintext_addr.clone().map(|it| it.host))
            .collect(),
        has_console: config.has_console,
        ..grpc::Options::default()
    };
    let open = {
        let (registry, config) = (registry.clone(), config.clone());
        async move {
            let opened = Node::open(options, &registry).await;
            let node = opened.map_err(|error| open_error(&config.data_dir, &error))?;
            if node.view.metadata().is_ok_and(|state| state.members.len() > 1) {
                security::check_transition(&config, &security).map_err(Failure::Misconfiguration)?;
            }
            security::record(&config, &security).map(|()| node).map_err(Failure::Fault)
        }
    };
    let lifecycle = Lifecycle {
        notifier: notifier.clone(),
        watchdog: sd_notify::watchdog_enabled(),
        requests,
        // Use a slightly longer timeout than the servers do, because they log a more precise reason when they time out.
        timing: Timing { drain: servers::DRAIN + Duration::from_secs(2), ..Timing::default() },
    };
    let start = |node: Arc<Node>, stop| {
        servers::start(node, ports, config.are_metrics_open, grpc_metrics, registry, grpc_options, stop)
    };
    let mut reloader = Reloader::new(sources, loaded, level);
    // Box the future, because it is large: it covers the whole lifetime of the process.
    Box::pin(lifecycle.run(open, start, || reloader.reload())).await
}

/// Binds all ports. Also returns the number of the gRPC port.
async fn bind(config: &Config) -> Result<(Ports, u16), String> {
    let grpc = listeners::bind("addr", &config.addr).await?;
    let local = grpc.local_addr().map_err(|error| format!("addr = \"{}\": {error}", config.addr))?;
    let plaintext = match &config.plaintext_addr {
        None => None,
        Some(addr) => Some(listeners::bind("security.plaintext_addr", addr).await?),
    };
    let http = match &config.metrics_addr {
        None => None,
        Some(addr) => Some(listeners::bind("metrics.addr", addr).await?),
    };
    // systemd sets this variable for services with a RuntimeDirectory.
    let runtime_dir = std::env::var_os("RUNTIME_DIRECTORY");
    let admin_socket =
        AdminSocket::new(config.admin_socket.as_deref(), runtime_dir.as_deref(), &config.data_dir);
    Ok((Ports { grpc, plaintext, http, admin_socket }, local.port()))
}

/// Creates the data directory and checks that the current user can access it. The node checks the contents of the
/// directory.
fn prepare_data_dir(dir: &Path) -> Result<(), String> {
    use rustix::fs::{Access, access};
    let created = disk::create_dir_all(dir);
    let usable = created.and_then(|()| {
        if !dir.is_dir() {
            return Err(ErrorKind::NotADirectory.into());
        }
        access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from)
    });
    usable.map_err(|error| {
        let hint = match error.kind() {
            ErrorKind::PermissionDenied => {
                "run as its owner, change its owner, or choose another directory (data_dir, \
                 or -data=DIR)"
            }
            ErrorKind::ReadOnlyFilesystem => {
                "choose a directory on a writable file system; under systemd, allow write access with \
                 ReadWritePaths= in a drop-in"
            }
            ErrorKind::NotADirectory => "choose a directory (data_dir, or -data=DIR)",
            _ => "fix the cause, or choose another directory (data_dir, or -data=DIR)",
        };
        format!("data_dir = \"{}\": can't be used: {error}; {hint}", dir.display())
    })
}

fn open_error(dir: &Path, error: &error::Error) -> Failure {
    let reason = format!("data_dir = \"{}\": the node can't be opened: {error}", dir.display());
    match error.reason {
        error::Reason::InvalidArgument => Failure::Misconfiguration(reason),
        _ => Failure::Fault(reason),
    }
}

/// Creates a runtime with one worker thread for every two cores. Other threads run the log writer, the storage engine's
/// flushes and compactions, batches that wait for the disk, and the kernel's network stack. More workers would compete
/// with these threads and with each other, which would cost more than it gains.
fn runtime(memory: &Memory) -> std::io::Result<tokio::runtime::Runtime> {
    let cores = crate::runtime::cores();
    let workers = (cores / 2).max(1);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(memory.threads_max)
        .thread_name("rushkv-worker")
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests;
