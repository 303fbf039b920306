//! Size limits for commands of the metadata group. They keep the group's state small, because every node holds the
//! state in memory and on disk, writes all of it after each change, and sends it in a single message.
//!
//! The limits are checked when a command is proposed, not when it is applied. A later version may change the limits,
//! but it must still apply the commands that are already in the log. The limits on rules per user are an exception: see
//! [`super::users`].

use rushkv_base::limits::BACKUP_TEXT_BYTES_MAX;
use rushkv_base::limits::{
    ADDRESS_BYTES_MAX, AUDIT_ACTION_BYTES_MAX, ID_BYTES_MAX, MEMBERS_MAX, NAME_BYTES_MAX, PARTITIONS_MAX,
    QUOTA_PREFIX_BYTES_MAX, QUOTAS_MAX, RULES_BYTES_MAX, RULES_PER_USER_MAX, TOKENS_PER_USER_MAX, USERS_MAX,
};

use super::audit::{self, Actor, AuditEntry};
use super::backups::{BackupCommand, Finding};
use super::command::{Command, CreateCluster, Join};
use super::declared::LastDeclared;
use super::settings::Setting;
use super::state::{JoinTarget, Member};
use super::users::{ANONYMOUS, QuotaUpdate, User, UserChange, UserUpdate};
use crate::access::{Action, Rules};

/// Checks the sizes and characters of a command's fields.
///
/// # Errors
/// Returns an error if a field is longer than any valid configuration allows, or contains characters that are not
/// allowed in a name or an id.
pub fn check_bounds(command: &Command) -> Result<(), String> {
    match command {
        Command::CreateCluster(CreateCluster { cluster_id, cluster_name, members, .. }) => {
            check_id("the cluster id", cluster_id)?;
            check_name("the cluster name", cluster_name)?;
            check_count("the new cluster", "members", members.len())?;
            members.values().try_for_each(check_member)
        }
        Command::Join(join) | Command::ReplaceMember(_, join) => {
            let Join { name, address, zone, disk_id, .. } = join;
            check_names(name, address, zone, disk_id)
        }
        Command::UpdateMember { address, zone, .. } => check_address_and_zone(address, zone),
        Command::ReportHolders { holders, .. } => check_count("the report", "holders", holders.len()),
        Command::Seal(JoinTarget { cluster_id, addresses }) => {
            check_id("the cluster id", cluster_id)?;
            check_count("the seal", "addresses", addresses.len())?;
            addresses.iter().try_for_each(|address| check_address(address))
        }
        Command::Recover(_) => Err("a recovery cannot be proposed".into()),
        Command::SetState(_) => Err("a state cannot be proposed".into()),
        Command::ChangeUser { name, change } => check_user_change(name, change),
        Command::UpdateUsers { updates, quotas, .. } => check_updates(updates, quotas),
        Command::DeclareUsers { updates, quotas, declared, .. } => {
            check_updates(updates, quotas)?;
            check_declared(declared)
        }
        Command::ChangeSetting { setting, to, .. } => match setting.check(*to) {
            Ok(_) => Ok(()),
            Err(hint) => Err(format!("{to} is not a valid value of {}; {hint}", setting.name())),
        },
        Command::StartMoves(partitions) => match partitions.len() > PARTITIONS_MAX as usize {
            true => {
                Err(format!("the command starts {} moves; the limit is {PARTITIONS_MAX}", partitions.len()))
            }
            false => Ok(()),
        },
        Command::Backup(command) => check_backup(command),
        Command::Planned { command, .. } => check_bounds(command),
        Command::Audited { entry: AuditEntry { actor, action, .. }, command } => {
            check_bounds(command)?;
            check_name("the user name in the audit log", actor.name.trim_start_matches("node:"))?;
            check_length(
                "the actor in the audit log",
                &(actor.name.clone() + &actor.address),
                ADDRESS_BYTES_MAX,
            )?;
            check_length("the action in the audit log", action, AUDIT_ACTION_BYTES_MAX)
        }
        Command::PartitionCreated(_)
        | Command::Leave(_)
        | Command::CancelLeave(_)
        | Command::ReplaceDestroyed { .. }
        | Command::ReplaceCorrupted { .. }
        | Command::RemoveMember(_)
        | Command::Unseal
        | Command::Approve
        | Command::Record
        | Command::RecordOnce
        | Command::Split(_)
        | Command::SetVersion { .. }
        | Command::SetPresence { .. }
        | Command::MoveReplica { .. }
        | Command::SetWeight { .. }
        | Command::ControlMoves(_) => Ok(()),
    }
}

/// Checks the sizes and characters of a member's fields.
pub fn check_member(member: &Member) -> Result<(), String> {
    let Member { name, address, zone, disk_id, update_number: _, weight: _, state: _ } = member;
    check_names(name, address, zone, disk_id)
}

/// Checks the id of a cluster or a disk.
pub fn check_id(what: &str, id: &str) -> Result<(), String> {
    check_length(what, id, ID_BYTES_MAX)?;
    match id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        true => Ok(()),
        false => Err(format!("{what} contains characters other than letters, digits and '-': {id:?}")),
    }
}

fn check_backup(command: &BackupCommand) -> Result<(), String> {
    let check_point = |point| check_length("the name of the point", point, BACKUP_TEXT_BYTES_MAX);
    match command {
        BackupCommand::Lease { runner, .. } => check_name("the name of the runner", runner),
        // JSON numbers are exact up to 2^53.
        BackupCommand::BeginRestore { revision_base, .. } if *revision_base > 3 << 51 => {
            Err(format!("revisions would start at {revision_base}, which is too high; is the clock right?"))
        }
        BackupCommand::BeginRestore { restore, .. } => check_point(&restore.point),
        BackupCommand::FinishRestore { ancestors, users, quotas, settings, .. } => {
            quotas.keys().try_for_each(|prefix| check_quota_prefix(prefix))?;
            users.iter().try_for_each(check_user)?;
            settings.iter().try_for_each(|(setting, value)| setting.check(*value).map(drop))?;
            ancestors.iter().try_for_each(|id| check_id("the cluster id", id))
        }
        BackupCommand::Report { finding: Finding::Verified(verified), .. } => check_point(&verified.point),
        BackupCommand::Report { finding: Finding::Problem(problem), .. } => {
            // It is shown on the terminals of operators.
            if problem.contains(char::is_control) {
                return Err("the problem contains control characters".into());
            }
            check_length("the problem", problem, BACKUP_TEXT_BYTES_MAX)
        }
        BackupCommand::Divide { partitions, .. } => Setting::Partitions.check((*partitions).into()).map(drop),
        BackupCommand::AbortRestore(_) | BackupCommand::Forget(_) => Ok(()),
    }
}

/// The prefix appears in logs, in metrics and on terminals. It may be empty.
fn check_quota_prefix(prefix: &str) -> Result<(), String> {
    if prefix.len() > QUOTA_PREFIX_BYTES_MAX {
        return Err(format!(
            "the prefix of the quota is {} bytes; the limit is {QUOTA_PREFIX_BYTES_MAX}",
            prefix.len()
        ));
    }
    if rushkv_protocol::token::mask(prefix) != prefix {
        return Err("the prefix of the quota contains a token; use the start of keys, such as app/".into());
    }
    match prefix.contains(|letter: char| letter.is_control() || letter == '*') {
        true => Err(format!(
            "the prefix {prefix:?} contains '*' or a control character; use the start of keys, such as app/"
        )),
        false => Ok(()),
    }
}

fn check_user(user: &User) -> Result<(), String> {
    let add = UserChange::Add { rules: user.rules.clone(), token: user.tokens.first().copied() };
    check_user_change(&user.name, &add)?;
    match user.tokens.len() > TOKENS_PER_USER_MAX {
        true => Err(format!("the user {} has more than {TOKENS_PER_USER_MAX} tokens", user.name)),
        false => Ok(()),
    }
}

fn check_updates(updates: &[UserUpdate], quotas: &[QuotaUpdate]) -> Result<(), String> {
    // Each update is an entry of the audit log. Beyond its size, the first ones would be gone before a node has logged them.
    if updates.len() + quotas.len() > audit::ENTRIES_MAX {
        return Err(format!(
            "the command changes {} users and quotas; the limit is {}; change them in several steps",
            updates.len() + quotas.len(),
            audit::ENTRIES_MAX
        ));
    }
    updates.iter().try_for_each(check_user_update)?;
    quotas.iter().try_for_each(|quota| check_quota_prefix(&quota.prefix))
}

/// The entries are those of the present users and quotas, and those of one declaration.
fn check_declared(LastDeclared { rules, quotas }: &LastDeclared) -> Result<(), String> {
    if rules.len() > 2 * USERS_MAX + 1 || quotas.len() > 2 * QUOTAS_MAX {
        return Err(format!(
            "the command remembers {} users and {} quotas, which is too many",
            rules.len(),
            quotas.len()
        ));
    }
    rules.keys().try_for_each(|name| check_name("the user name", name))?;
    quotas.keys().try_for_each(|prefix| check_quota_prefix(prefix))
}

fn check_user_update(UserUpdate { name, user, action }: &UserUpdate) -> Result<(), String> {
    check_name("the user name", name)?;
    check_length("the action in the audit log", action, AUDIT_ACTION_BYTES_MAX)?;
    match user {
        Some(user) if user.name != *name => {
            Err(format!("the update of the user {name} contains another user"))
        }
        Some(user) => check_user(user),
        None => Ok(()),
    }
}

fn check_user_change(name: &str, change: &UserChange) -> Result<(), String> {
    check_name("the user name", name)?;
    let (rules, has_token) = match change {
        UserChange::Add { rules, token } => (Some(rules), token.is_some()),
        UserChange::SetRules(rules) | UserChange::AddRules(rules) => (Some(rules), false),
        UserChange::AddToken { .. } => (None, true),
        UserChange::Remove | UserChange::RevokeToken(_) => (None, false),
    };
    if matches!(change, UserChange::Add { .. }) && Actor::is_reserved(name) {
        return Err(format!("the name {name} is reserved for the audit log; choose another one"));
    }
    if name == ANONYMOUS && has_token {
        return Err(format!(
            "the user {ANONYMOUS} can't have a token, because it stands for clients without one; add it with --no-token"
        ));
    }
    if name == ANONYMOUS
        && rules.is_some_and(|rules| rules.allow(Action::Admin) || rules.allow(Action::Backup))
    {
        return Err(format!("the user {ANONYMOUS} can't be an administrator, or make backups"));
    }
    rules.map_or(Ok(()), check_rules)
}

pub(super) fn check_rules(Rules(rules): &Rules) -> Result<(), String> {
    if rules.len() > RULES_PER_USER_MAX {
        return Err(format!("the user has {} rules; the limit is {RULES_PER_USER_MAX}", rules.len()));
    }
    match rules.iter().map(|rule| rule.text().len()).sum::<usize>() {
        size if size > RULES_BYTES_MAX => {
            Err(format!("the rules of the user are {size} bytes; the limit is {RULES_BYTES_MAX}"))
        }
        _ => Ok(()),
    }
}

fn check_names(name: &str, address: &str, zone: &str, disk_id: &str) -> Result<(), String> {
    check_name("the node name", name)?;
    check_id("the disk id", disk_id)?;
    check_address_and_zone(address, zone)
}

fn check_address_and_zone(address: &str, zone: &str) -> Result<(), String> {
    check_address(address)?;
    if zone.is_empty() { Ok(()) } else { check_name("the zone", zone) }
}

fn check_name(what: &str, name: &str) -> Result<(), String> {
    check_length(what, name, NAME_BYTES_MAX)?;
    match name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-')) {
        true => Ok(()),
        false => {
            Err(format!("{what} contains characters other than letters, digits, '.', '_' and '-': {name:?}"))
        }
    }
}

fn check_address(address: &str) -> Result<(), String> {
    check_length("the address", address, ADDRESS_BYTES_MAX)
}

fn check_length(what: &str, text: &str, max: usize) -> Result<(), String> {
    match text.len() {
        0 => Err(format!("{what} is empty")),
        size if size > max => Err(format!("{what} is {size} bytes; the limit is {max}")),
        _ => Ok(()),
    }
}

fn check_count(what: &str, of: &str, count: usize) -> Result<(), String> {
    match count > MEMBERS_MAX {
        true => Err(format!("{what} has {count} {of}; the limit is {MEMBERS_MAX}")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use rushkv_base::types::{GroupId, NodeId, ReplicaId};

    use super::*;

    fn join(name: &str, address: &str, zone: &str, disk_id: &str) -> Command {
        let [name, address, zone, disk_id] = [name, address, zone, disk_id].map(str::to_string);
        Command::Join(Join {
            name,
            address,
            zone,
            weight: 1,
            disk_id,
            version_max: crate::meta::FIRST_VERSION,
        })
    }

    #[test]
    fn a_command_changes_no_more_users_than_the_audit_log_holds() {
        let update =
            |number| UserUpdate { name: format!("user{number}"), user: None, action: "remove".into() };
        let check = |count| {
            check_bounds(&Command::UpdateUsers {
                revision: 0,
                updates: (0..count).map(update).collect(),
                quotas: Vec::new(),
            })
        };
        assert_eq!(check(1000), Ok(()));
        assert!(check(1001).unwrap_err().contains("changes 1001 users and quotas; the limit is 1000"));
    }

    #[test]
    fn valid_configurations_are_within_the_limits() {
        let (name, host) = ("n".repeat(NAME_BYTES_MAX), "h".repeat(253));
        let disk = "0123456789abcdef".repeat(2);
        assert_eq!(check_bounds(&join(&name, &format!("{host}:65535"), &name, &disk)), Ok(()));
        assert_eq!(check_bounds(&join("n1", "[fd00::1]:8080", "", &disk)), Ok(()));
        let long = "x".repeat(4 * 1024 * 1024);
        for (command, why) in [
            (join(&long, "a:1", "", &disk), "the node name is 4194304 bytes; the limit is 64"),
            (join("", "a:1", "", &disk), "the node name is empty"),
            (join("a\nnumber = 7", "a:1", "", &disk), "the node name contains characters other than"),
            (join("n1", &long, "", &disk), "the address is 4194304 bytes"),
            (join("n1", "", "", &disk), "the address is empty"),
            (join("n1", "a:1", &long, &disk), "the zone is 4194304 bytes"),
            (join("n1", "a:1", "", &long), "the disk id is 4194304 bytes"),
            (join("n1", "a:1", "", "a\nb"), "the disk id contains characters other than"),
        ] {
            let error = check_bounds(&command).unwrap_err();
            assert!(error.starts_with(why), "{error:.200}");
        }
    }

    #[test]
    fn lists_are_limited_to_the_maximum_number_of_members() {
        let moved = |count: usize| {
            let holders = vec![ReplicaId::new(NodeId(1), 1); count];
            Command::ReportHolders { group: GroupId(1), holders, index: 1 }
        };
        let seal = |count: usize, id: &str| {
            Command::Seal(JoinTarget { cluster_id: id.into(), addresses: vec!["a:1".into(); count] })
        };
        assert_eq!(check_bounds(&moved(MEMBERS_MAX)), Ok(()));
        assert_eq!(check_bounds(&seal(MEMBERS_MAX, "c0ffee")), Ok(()));
        for command in [moved(MEMBERS_MAX + 1), seal(MEMBERS_MAX + 1, "c0ffee"), seal(1, ""), seal(1, "a b")]
        {
            assert!(check_bounds(&command).is_err(), "{command:.200?}");
        }
    }

    #[test]
    fn a_pasted_token_is_no_prefix() {
        let token = rushkv_protocol::token::Token::generate().unwrap();
        assert!(!check_quota_prefix(token.expose()).unwrap_err().contains(token.expose()));
    }
}
