//! Which target is at a URL, whether the key is its key, and which cluster may write to it. This takes two requests,
//! however many files there are.
//!
//! One file holds the [`Claim`], and the name of each backup repeats it. The file decides, so that a backup from another
//! target, or from a copy of this one that was taken over, doesn't count. If the file is lost, the names replace it.

use std::collections::BTreeSet;

use rushkv_protocol::proto::v1::Cut;
use rushkv_protocol::shell;

use super::format::{self, Claim};
use super::key::{Key, KeyId};
use super::location::Target;
use super::names::{BackupName, TARGET_FILE, TargetId};
use super::{Result, refused};
use crate::terminal::Fault;

/// What [`TARGET_FILE`] says.
#[derive(Debug, Clone, PartialEq, Eq)]
enum IdFile {
    Genuine(Claim),
    OtherKey(KeyId),
    /// It is missing or corrupted.
    Lost,
}

#[derive(Debug)]
pub struct Identity {
    url: String,
    /// `None` if there is no target yet.
    pub claim: Option<Claim>,
    file: IdFile,
    /// The genuine backups of this target, sorted by their names.
    pub backups: Vec<BackupName>,
    /// The other directories that look like backups.
    pub strangers: Vec<String>,
}

impl Identity {
    /// With `wanted`, the target is taken to be that of this backup.
    ///
    /// # Errors
    /// `WrongKey` if the backups need another key. Also fails if the files don't show which target this is.
    pub async fn read(target: &Target, wanted: Option<&str>) -> Result<Identity> {
        let directories = target.directories().await?;
        let file = match target.get(TARGET_FILE).await {
            Ok(Some(file)) => match format::key_of(&file) {
                Some(other) if other != target.key.id() => IdFile::OtherKey(other),
                _ => format::unpack(&target.key, TARGET_FILE, file).map_or(IdFile::Lost, IdFile::Genuine),
            },
            Ok(None) | Err(Fault::Damage(_)) => IdFile::Lost,
            Err(fault) => return Err(fault),
        };
        Identity::decide(target.to_string(), &target.key, file, directories, wanted)
    }

    fn decide(
        url: String,
        key: &Key,
        file: IdFile,
        mut directories: Vec<String>,
        wanted: Option<&str>,
    ) -> Result<Identity> {
        directories.retain(|name| BackupName::is_alike(name));
        directories.sort();
        let genuine: Vec<BackupName> =
            directories.iter().filter_map(|name| BackupName::parse(key, name)).collect();
        let ids: BTreeSet<TargetId> = genuine.iter().map(|backup| backup.target).collect();
        let wanted = genuine.iter().find(|backup| Some(backup.as_str()) == wanted);
        let claim = match &file {
            // With a secret key, genuine backups outweigh a file that anyone could have added. With the public one, anyone
            // could have added the backups.
            IdFile::OtherKey(other) if genuine.is_empty() || key.file().is_none() => {
                return Err(wrong_key(&url, key, Some(*other)));
            }
            IdFile::Genuine(claim) if wanted.is_none_or(|backup| covers(claim, backup)) => {
                Some(claim.clone())
            }
            _ if wanted.is_some() => wanted.map(claim_of),
            _ if genuine.is_empty() && !directories.is_empty() => return Err(wrong_key(&url, key, None)),
            _ if ids.len() > 1 => {
                return Err(Fault::Damage(format!(
                    "{url} has backups from {} targets, and its file {TARGET_FILE} is lost; move the others away, or name one \
                     with --backup",
                    ids.len()
                )));
            }
            _ => genuine.iter().max_by_key(|backup| backup.term).map(claim_of),
        };
        let is_own = |backup: &BackupName| claim.as_ref().is_some_and(|claim| covers(claim, backup));
        let backups: Vec<BackupName> = genuine.into_iter().filter(is_own).collect();
        directories.retain(|name| backups.binary_search_by(|backup| backup.as_str().cmp(name)).is_err());
        Ok(Identity { url, claim, file, backups, strangers: directories })
    }

    pub fn id(&self) -> Option<TargetId> {
        self.claim.as_ref().map(|claim| claim.target)
    }

    /// Stores a claim, unless the file has it already. This creates the target if there is none.
    pub async fn establish(&self, target: &Target, claim: &Claim) -> Result<()> {
        if matches!(&self.file, IdFile::Genuine(stored) if stored == claim) {
            return Ok(());
        }
        target.create_directory("").await?;
        target.write(TARGET_FILE, claim).await
    }

    /// Fails if there is no target at a URL that the cluster has used. A new one might be below an empty mount point.
    pub fn check_not_lost(&self, target: &Target, cluster: &Cut) -> Result<()> {
        let was_used = cluster.targets.iter().any(|known| known.url_hash == target.url_hash());
        if self.claim.is_none() && was_used {
            return Err(refused(format!(
                "{target} is missing or empty, but this cluster has made backups there; mount it again; if they are gone, \
                 run rushkvctl backup create {} --start-over",
                shell::path(target.to_string())
            )));
        }
        Ok(())
    }

    /// Fails unless this is the target that a command has opened.
    pub fn check_id(&self, opened: TargetId) -> Result<()> {
        let found = match self.id() {
            Some(id) if id == opened => return Ok(()),
            Some(_) => "holds another one",
            None => "is missing or empty",
        };
        Err(Fault::Damage(format!(
            "{url} is no longer the target {opened:08x}, but {found}; mount it again; if it is gone, run rushkvctl \
             backup create {} --start-over, and restart backup run",
            shell::path(&self.url),
            url = self.url
        )))
    }

    fn is_related(&self, cluster: &Cut) -> bool {
        let is_own =
            |id: &str| id == cluster.cluster_id || cluster.ancestors.iter().any(|ancestor| ancestor == id);
        self.backups.iter().any(|backup| is_own(&backup.cluster_id))
    }

    /// Returns the claim under which a cluster writes. Fails if the target has backups, and belongs to another cluster.
    pub fn claim_for(&self, cluster: &Cut) -> Result<Claim> {
        let url = &self.url;
        let own = &cluster.cluster_id;
        let other = match &self.claim {
            None => return Ok(Claim { target: super::random()? as TargetId, term: 0, owner: own.clone() }),
            Some(claim) if claim.owner == *own => return Ok(claim.clone()),
            Some(claim) if self.backups.is_empty() => return Ok(next(claim, cluster)),
            Some(claim) => &claim.owner,
        };
        let hint = match self.is_related(cluster) {
            true => format!(
                "if this one has replaced that one for good, run rushkvctl backup create {} --take-over; for a drill, \
                 use another directory or prefix",
                shell::path(url)
            ),
            false => {
                "if this one is new, restore it from them; otherwise, use another directory or prefix".into()
            }
        };
        Err(refused(format!("{url} has backups of cluster {other}, but this is cluster {own}; {hint}")))
    }

    /// Returns the claim that takes the target over. A cluster must have backups in it, or descend from one that has.
    pub fn take_over(&self, cluster: &Cut) -> Result<Claim> {
        match self.claim.as_ref().filter(|_| self.is_related(cluster)) {
            Some(claim) => Ok(next(claim, cluster)),
            None => self.claim_for(cluster),
        }
    }
}

fn next(claim: &Claim, cluster: &Cut) -> Claim {
    Claim { target: claim.target, term: claim.term.saturating_add(1), owner: cluster.cluster_id.clone() }
}

fn claim_of(backup: &BackupName) -> Claim {
    Claim { target: backup.target, term: backup.term, owner: backup.cluster_id.to_string() }
}

/// Returns whether a backup was made under this claim, or under an earlier one.
fn covers(claim: &Claim, backup: &BackupName) -> bool {
    backup.target == claim.target && (backup.term < claim.term || claim_of(backup) == *claim)
}

/// `other` is the key of the target, if that is known.
fn wrong_key(url: &str, key: &Key, other: Option<KeyId>) -> Fault {
    Fault::WrongKey(match (key.file(), other) {
        (Some(file), Some(other)) if other == Key::public().id() => format!(
            "the backups in {url} were not made with the key {file}, but without any, so anyone may have written them; if you \
             trust them, add --no-key; for encrypted backups, use another directory or prefix"
        ),
        (Some(file), Some(_)) => {
            format!("the backups in {url} were made with another key than {file}; use that key")
        }
        (None, Some(_)) => format!("the backups in {url} are encrypted; add --key-file with their key"),
        (_, None) => format!(
            "the backups in {url} were made with another key, or by an older version of rushkvctl; use their key with \
             --key-file, or that version"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret() -> Key {
        Key::new([1; 32], Some("file".into()))
    }

    fn cluster(id: &str, ancestors: &[&str]) -> Cut {
        Cut {
            cluster_id: id.into(),
            ancestors: ancestors.iter().map(ToString::to_string).collect(),
            ..Cut::default()
        }
    }

    fn backup(key: &Key, cluster_id: &str, target: TargetId, term: u32) -> String {
        BackupName::new(key, &cluster(cluster_id, &[]), target, term, 0).to_string()
    }

    fn claimed(owner: &str, term: u32) -> IdFile {
        IdFile::Genuine(Claim { target: 1, term, owner: owner.into() })
    }

    fn decide(key: &Key, file: IdFile, directories: &[&String]) -> Result<Identity> {
        Identity::decide("url".into(), key, file, directories.iter().copied().cloned().collect(), None)
    }

    #[test]
    fn added_files_do_not_change_the_identity() {
        let key = secret();
        let public = Key::public();
        let [own, copied, forged] =
            [backup(&key, "a", 1, 0), backup(&key, "a", 2, 9), backup(&public, "a", 1, 9)];
        // A drill has taken over a copy of the target.
        let drill = backup(&key, "b", 1, 1);
        let identity =
            decide(&key, claimed("a", 0), &[&own, &copied, &forged, &drill, &"photos".into()]).unwrap();
        assert_eq!((identity.id(), identity.backups.len(), identity.strangers.len()), (Some(1), 1, 3));
        identity.claim_for(&cluster("a", &[])).unwrap();
        for file in [IdFile::Lost, IdFile::OtherKey(public.id())] {
            assert_eq!(decide(&key, file, &[&own, &forged]).unwrap().id(), Some(1));
        }
        decide(&key, IdFile::Lost, &[&own, &copied]).unwrap_err();
        let named = Identity::decide("url".into(), &key, IdFile::Lost, vec![own.clone(), copied], Some(&own));
        assert_eq!(named.unwrap().id(), Some(1));
    }

    #[test]
    fn a_wrong_key_is_no_damage() {
        let key = secret();
        let public = Key::public();
        let encrypted = backup(&key, "a", 1, 0);
        let plain = backup(&public, "a", 1, 0);
        for (key, file, directories) in [
            (&public, IdFile::OtherKey(key.id()), &[&encrypted, &plain][..]),
            (&key, IdFile::OtherKey(public.id()), &[&plain]),
            (&key, IdFile::OtherKey([7; 8]), &[]),
            (&public, IdFile::Lost, &[&encrypted]),
        ] {
            assert!(matches!(decide(key, file, directories), Err(Fault::WrongKey(_))));
        }
        assert_eq!(decide(&key, IdFile::Lost, &[]).unwrap().id(), None);
    }

    #[test]
    fn a_target_changes_its_owner_only_when_told_to() {
        let key = secret();
        let (old, restored, new) = (cluster("old", &[]), cluster("restored", &["old"]), cluster("new", &[]));
        let first = backup(&key, "old", 1, 0);
        let before = decide(&key, claimed("old", 0), &[&first]).unwrap();
        assert_eq!(before.claim_for(&old).unwrap().term, 0);
        assert!(before.claim_for(&restored).unwrap_err().to_string().contains("--take-over"));
        assert!(before.take_over(&new).unwrap_err().to_string().contains("restore it"));
        assert_eq!(before.take_over(&restored).unwrap().term, 1);

        for file in [claimed("restored", 1), IdFile::Lost] {
            let after = decide(&key, file, &[&first, &backup(&key, "restored", 1, 1)]).unwrap();
            assert_eq!(after.claim_for(&restored).unwrap().term, 1);
            after.claim_for(&old).unwrap_err();
            assert_eq!(after.take_over(&old).unwrap().term, 2, "a mistake can be undone");
        }
    }
}
