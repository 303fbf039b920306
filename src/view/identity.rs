//! The file `IDENTITY`, which stores the cluster id, node number and node name of a data directory. It prevents a node
//! from starting with another node's data directory.

use std::path::Path;

use crate::disk;
use crate::hint::START_OVER;
use crate::proto::v1::Bootstrap;
use crate::types::NodeId;

/// The identity of a data directory. It is written when the node becomes a member, and only a recovery (`rushkv
/// recover`) changes it later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub cluster_id: String,
    pub number: NodeId,
    pub name: String,
    pub disk_id: String,
    /// Whether the node created a single-node cluster. If it crashed before it initialized group 0, it does so at the
    /// next start.
    pub bootstrapped_alone: bool,
    /// The clusters that recoveries have replaced with this one.
    pub former_cluster_ids: Vec<String>,
}

const FILE: &str = "IDENTITY";

impl Identity {
    /// Returns the identity that a bootstrap gives to the data directory with this disk id, if it takes part.
    pub(crate) fn in_bootstrap(bootstrap: &Bootstrap, disk_id: &str) -> Option<Identity> {
        let member = bootstrap.initial_members.iter().find(|member| member.disk_id == disk_id)?;
        Some(Identity {
            cluster_id: bootstrap.cluster_id.clone(),
            number: NodeId(member.number),
            name: member.name.clone(),
            disk_id: disk_id.to_string(),
            bootstrapped_alone: false,
            former_cluster_ids: Vec::new(),
        })
    }

    /// Reads the identity of a data directory. Returns `None` if the directory has none yet.
    pub(crate) fn read(dir: &Path) -> Result<Option<Identity>, String> {
        let path = dir.join(FILE);
        let text = match std::fs::read(&path) {
            // A lossy conversion is sufficient, because the checksum detects any corrupted bytes.
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(format!("{}: {error}", path.display())),
        };
        parse(&text).map(Some).map_err(|problem| {
            format!(
                "{}: {problem}; restore this file from a copy of the data directory, or {START_OVER}",
                path.display()
            )
        })
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<(), String> {
        let path = dir.join(FILE);
        let body = format!(
            "cluster_id = {}\nnumber = {}\nname = {}\ndisk_id = {}\nbootstrapped_alone = {}\n\
             former_cluster_ids = {}\n",
            self.cluster_id,
            self.number.0,
            self.name,
            self.disk_id,
            self.bootstrapped_alone,
            self.former_cluster_ids.join(" ")
        );
        let text = format!("{body}{}", checksum_line(&body));
        disk::write_atomic(&path, text.as_bytes()).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Checks that the directory belongs to the node with this name and disk id. If not, the error says how to fix
    /// this.
    pub(crate) fn check(&self, dir: &Path, name: &str, disk_id: &str) -> Result<(), String> {
        let dir = dir.display();
        if self.name != name {
            return Err(format!(
                "the data directory {dir} belongs to node \"{0}\", but node_id is \"{name}\" (if empty, the host \
                 name): if the host was renamed, set node_id = \"{0}\"; if the directory is a copy, start with a \
                 new data_dir",
                self.name
            ));
        }
        if self.disk_id != disk_id {
            return Err(format!(
                "the data directory {dir} contains files of two nodes: IDENTITY has disk id {}, VERSION has \
                 {disk_id}; restore both files from the same copy",
                self.disk_id
            ));
        }
        Ok(())
    }
}

/// Returns the last line of the file. It contains a checksum, so that a flipped bit can't change the node number or the
/// cluster id unnoticed.
fn checksum_line(body: &str) -> String {
    format!("{CHECKSUM}{:08x}\n", crc32c::crc32c(body.as_bytes()))
}

const CHECKSUM: &str = "crc32c = ";

fn parse(text: &str) -> Result<Identity, String> {
    let body = &text[..text.rfind(CHECKSUM).ok_or("the checksum is missing")?];
    if text[body.len()..] != checksum_line(body) {
        return Err("checksum mismatch".into());
    }
    let field = |name: &str| {
        text.lines()
            .filter_map(|line| line.split_once(" = "))
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value.to_string())
            .ok_or(format!("the line \"{name} = ...\" is missing"))
    };
    let number = field("number")?;
    Ok(Identity {
        cluster_id: field("cluster_id")?,
        number: NodeId(number.parse().map_err(|_| format!("number = {number} is not a number"))?),
        name: field("name")?,
        disk_id: field("disk_id")?,
        bootstrapped_alone: field("bootstrapped_alone")? == "true",
        former_cluster_ids: field("former_cluster_ids")?.split_whitespace().map(String::from).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_survives_a_restart_and_any_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap(), None);
        let identity = Identity {
            cluster_id: "c0ffee".into(),
            number: NodeId(1),
            name: "node1".into(),
            disk_id: "d".into(),
            bootstrapped_alone: true,
            former_cluster_ids: vec!["a".into(), "b".into()],
        };
        identity.write(dir.path()).unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap(), Some(identity.clone()));
        identity.check(dir.path(), "node1", "d").unwrap();
        let error = identity.check(dir.path(), "node2", "d").unwrap_err();
        assert!(error.contains("if the host was renamed, set node_id = \"node1\""), "{error}");
        assert!(error.contains("if the directory is a copy, start with a new data_dir"), "{error}");
        identity.check(dir.path(), "node1", "e").unwrap_err();
        let path = dir.path().join(FILE);
        let written = std::fs::read(&path).unwrap();
        for bit in 0..written.len() * 8 {
            let mut damaged = written.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, &damaged).unwrap();
            Identity::read(dir.path()).unwrap_err();
        }
        for length in 0..written.len() {
            std::fs::write(&path, &written[..length]).unwrap();
            Identity::read(dir.path()).unwrap_err();
        }
    }
}
