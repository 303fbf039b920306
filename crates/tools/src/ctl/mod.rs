//! Implements `rushkvctl`, the tool for operators.

mod accept_loss;
mod args;

mod change;
mod cluster;
mod consistency;
mod declared_users;
mod drain;
mod health;
mod moves;
mod node;
mod partition;
mod quotas;
mod secret;
mod security;
mod settings;
mod status;
#[cfg(test)]
mod tests;
mod top;
mod users;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::CommandFactory as _;

use super::terminal::{Fault, Outcome, Printer};
use crate::{backup, terminal};
use args::{Args, Cluster, Command, Moves, Node, Partition, Secret, Security, User};
use rushkv_client::Client;

/// Returns the definition of the command line, for generated documentation.
pub fn command() -> clap::Command {
    Args::command()
}

/// Runs the program with the arguments of the process.
pub fn main() -> ExitCode {
    terminal::signals::init();
    ExitCode::from(run(std::env::args_os().collect(), Printer::stdio()))
}

/// Runs one command line and returns its exit code.
pub fn run(args: Vec<OsString>, mut printer: Printer) -> u8 {
    let args: Args = match terminal::parse(args, args::SYNONYMS, &mut printer) {
        Ok(args) => args,
        Err(exit) => return exit,
    };
    printer.set_format(args.common.output);
    let outcome = execute(args, &mut printer).and_then(|exit| printer.finish(exit));
    outcome.unwrap_or_else(|fault| {
        printer.fault(&fault);
        fault.exit()
    })
}

fn execute(args: Args, printer: &mut Printer) -> Outcome {
    if let Some(kind) = args.common.generate {
        let text = terminal::generate::generate(Args::command(), kind);
        printer.data(&text.map_err(|error| Fault::local("generating", error))?)?;
        return Ok(0);
    }
    let Some(command) = args.command else {
        return Err(Fault::Usage("missing command; --help lists all commands".into()));
    };
    let client = match command {
        // These commands run without a client, because its settings may refer to files that they create.
        Command::Secret(Secret::Generate { file }) => return secret::generate(&file, printer),
        Command::Secret(Secret::Ca { file }) => return secret::ca(&file, printer),
        Command::Backup(command) => {
            return terminal::block_on(Box::pin(backup::run(command, &args.common, printer)))?;
        }
        // These commands set up a cluster, so the server may still be starting. Retry until the timeout.
        Command::Join(_)
        | Command::Cluster(Cluster::Init | Cluster::Join(_))
        | Command::User(User::Apply { .. }) => args.common.client_builder()?.build()?,
        _ => args.common.client()?,
    };
    terminal::block_on(run_command(command, &client, printer))?
}

async fn run_command(command: Command, client: &Client, printer: &mut Printer) -> Outcome {
    match command {
        Command::Cluster(Cluster::Init) => cluster::init(client, printer).await,
        Command::Cluster(Cluster::Info) => cluster::info(client, printer).await,
        Command::Status => status::show(client, printer).await,
        Command::Cluster(Cluster::Health) => health::health(client, printer).await,
        Command::Cluster(Cluster::RestartCheck { node }) => {
            health::restart_check(node, client, printer).await
        }
        Command::Cluster(Cluster::Settings) => settings::list(client, printer).await,
        Command::Cluster(Cluster::Set { setting, flags }) => {
            change::make(&["set", &setting.join(" ")], &flags, client, printer).await
        }
        Command::Cluster(Cluster::Rebalance(flags)) => {
            change::make(&["rebalance"], &flags, client, printer).await
        }
        Command::Join(join) | Command::Cluster(Cluster::Join(join)) => {
            change::make(&["join", &join.address], &join.flags, client, printer).await
        }
        Command::Leave(leave) | Command::Cluster(Cluster::Leave(leave)) => {
            change::make(&["leave", &leave.node], &leave.flags, client, printer).await
        }
        Command::Node(Node::List) => node::list(client, printer).await,
        Command::Node(Node::Compact { node }) => node::compact(&node, client, printer).await,
        Command::Node(Node::Drain { node }) => drain::drain(node, client, printer).await,
        Command::Node(Node::Undrain { node }) => drain::undrain(node, client, printer).await,
        Command::Node(Node::Replace { node, address, flags }) => {
            let words: Vec<&str> = ["replace", &node].into_iter().chain(address.as_deref()).collect();
            change::make(&words, &flags, client, printer).await
        }
        Command::Node(Node::Rejoin { node }) => node::rejoin(node, client, printer).await,
        Command::Node(Node::Unfence { node }) => node::unfence(node, client, printer).await,
        Command::Moves { control: Some(Moves::Pause), .. } => moves::pause(client, printer).await,
        Command::Moves { control: Some(Moves::Resume), .. } => moves::resume(client, printer).await,
        Command::Moves { control: Some(Moves::Cancel), .. } => moves::cancel(client, printer).await,
        Command::Moves { control: Some(Moves::FinishSplit { partition, .. }), .. } => {
            moves::finish_split(partition, client, printer).await
        }
        Command::Moves { watch: true, .. } => moves::watch(client, printer).await,
        Command::Moves { watch: false, .. } => moves::list(client, printer).await,
        Command::Cluster(Cluster::AcceptLoss { nodes, .. }) => accept_loss::run(nodes, client, printer).await,
        Command::Cluster(Cluster::Scrub) => consistency::scrub(client, printer).await,
        Command::Partition(Partition::Check { partitions }) => {
            consistency::check(partitions, client, printer).await
        }
        Command::Partition(Partition::List) => partition::list(client, printer).await,
        Command::Partition(Partition::Show { key }) => partition::show(key, client, printer).await,
        Command::Secret(Secret::Rotate { file, retire, force }) => {
            secret::rotate(&file, retire.as_deref(), force, client, printer).await
        }
        Command::Restore(args) => Box::pin(backup::restore(args, client, printer)).await,
        Command::Secret(_) | Command::Backup(_) => {
            unreachable!("`execute` runs these commands without a client")
        }
        Command::Security(Security::Status) => security::status(client, printer).await,
        Command::User(command) => users::run(command, client, printer).await,
        Command::Quota(command) => quotas::run(command, client, printer).await,
        Command::Top(args) => top::run(args, client, printer).await,
        Command::Audit => users::audit(client, printer).await,
    }
}
