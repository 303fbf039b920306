//! Implements `rushkv recover`. Reports and plans are printed as JSON to standard output, messages to standard error.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use rushkv_protocol::shell::printable;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::Level;

use super::args::Recover;
use super::{EXIT_FAILED, exit_code, logging, runtime};
use crate::budget::memory::Memory;
use crate::cluster::recovery::{Plan, apply, inspect, plan};

pub const HELP: &str = "\
Use this only if the disks are permanently lost, or were reset to older copies. If enough nodes can
return to form a majority, start them instead. Stop all remaining nodes, and keep them stopped until
the plan is applied on each of them.

  on each node    rushkv recover inspect /var/lib/rushkv > kv2.json
  on one node     rushkv recover plan kv2.json kv3.json --lost kv1,kv4,kv5 > plan.json
  on each node    install -d -o rushkv /backup
                  sudo -u rushkv rushkv recover apply - /var/lib/rushkv \\
                      --backup /backup/kv2 --yes < plan.json
  then            start all nodes

These are the commands for root, if the user rushkv owns the data directory. For details,
see docs/operations/lost-majority.md.";

/// No report shows whether the lost nodes had applied later changes.
const USERS_WARNING: &str = "\
Users that were removed and tokens that were revoked may be valid again. Before clients can connect, review them with \
rushkvctl user list, and compare rushkvctl audit with the logs of the lost nodes.";

pub(super) fn run(step: &Recover) -> ExitCode {
    let result = match step {
        Recover::Inspect { dir, temp_dir } => {
            block_on(inspect(dir, temp_dir)).and_then(|report| print(&report))
        }
        Recover::Plan { reports, lost, rolled_back } => make_plan(reports, lost, *rolled_back),
        Recover::Apply { plan, dir, backup, yes } => {
            let backup = backup.clone().unwrap_or_else(|| dir.with_added_extension("before-recovery"));
            apply_plan(plan, dir, &backup, *yes)
        }
    };
    match result {
        Ok(code) => code,
        Err(problem) => {
            logging::write_plain(Level::ERROR, &format!("rushkv recover: {problem}"));
            ExitCode::from(EXIT_FAILED)
        }
    }
}

fn block_on<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    runtime(&Memory::default()).map_err(|error| format!("can't start the runtime: {error}"))?.block_on(work)
}

fn make_plan(reports: &[PathBuf], lost: &[String], is_rolled_back: bool) -> Result<ExitCode, String> {
    let reports = reports.iter().map(|path| read(path)).collect::<Result<Vec<_>, String>>()?;
    let plan = plan(reports, lost, is_rolled_back)?;
    eprint!("{}", describe(&plan));
    print(&plan)
}

fn apply_plan(path: &Path, dir: &Path, backup: &Path, yes: bool) -> Result<ExitCode, String> {
    let plan: Plan = read(path)?;
    if !yes {
        eprint!("{}", describe(&plan));
        return Err("nothing was changed; add --yes to apply this plan".into());
    }
    let applied = block_on(apply(&plan, dir, backup))?;
    eprintln!(
        "The plan is applied. Partitions that continue from this node: {}. Apply the plan on all nodes before you \
         start any of them. Keep {}, the backup of the data directory, until the cluster is healthy and you have \
         checked its data.\n{USERS_WARNING}",
        applied.partitions,
        applied.copy.display()
    );
    Ok(ExitCode::SUCCESS)
}

/// Describes a plan for the operator, one sentence per line.
fn describe(plan: &Plan) -> String {
    let nodes: Vec<&str> = plan.reports.iter().map(|report| report.node.as_str()).collect();
    let mut lines = vec![
        format!(
            "The recovered cluster gets the new ID {}. Never start a node that still has the old ID, {}.",
            plan.new_cluster_id, plan.old_cluster_id
        ),
        format!("Remaining nodes: {}.", nodes.join(", ")),
    ];
    if !plan.lost_members.is_empty() {
        let lost = plan.lost_members.join(", ");
        lines.push(format!("Removed nodes, which can only rejoin with a new data directory: {lost}."));
    }
    for (group, choice) in &plan.chosen {
        let name =
            group.checked_sub(1).map_or("The metadata group".to_string(), |id| format!("Partition {id}"));
        let data_loss = match choice.may_lack_writes {
            true => "; later acknowledged writes may be lost",
            false => "; no acknowledged write is lost",
        };
        lines.push(format!(
            "{name} continues from {}, up to entry {}{data_loss}.",
            choice.node, choice.last_entry
        ));
    }
    for partition in &plan.lost_partitions {
        lines.push(format!(
            "Partition {partition} has no usable replica: ALL ITS KEYS ARE LOST. It starts empty."
        ));
    }
    for partition in &plan.torn_partitions {
        lines.push(format!("Partition {partition} and the metadata group disagree about a split: EVEN OLD KEYS MAY BE LOST. Prefer a backup."));
    }
    let loses_writes = plan.chosen.iter().any(|(group, choice)| *group > 0 && choice.may_lack_writes);
    if loses_writes || !plan.lost_partitions.is_empty() {
        lines.push(
            "Transactions across partitions may be torn: some of their writes may be lost, and others kept."
                .into(),
        );
    }
    lines.push(USERS_WARNING.into());
    lines.join("\n") + "\n"
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, String> {
    let text =
        rushkv_protocol::input::read_text(path).map_err(|error| format!("{}: {error}", path.display()))?;
    if text.trim().is_empty() {
        return Err(format!(
            "{} is empty; the command that should have written it probably failed",
            path.display()
        ));
    }
    serde_json::from_str(&text).map_err(|error| printable(&format!("{}: {error}", path.display())).into())
}

fn print(value: &impl Serialize) -> Result<ExitCode, String> {
    let text = serde_json::to_string_pretty(value).map_err(|error| error.to_string())?;
    Ok(exit_code(writeln!(io::stdout(), "{text}")))
}
