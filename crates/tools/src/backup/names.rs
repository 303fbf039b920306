//! The names of backups and of their files. Most end with a tag that only a holder of the key can compute, so a listing is
//! enough to know which backups and points are genuine, and in which order they were made.

use std::fmt;
use std::sync::Arc;

use rushkv_protocol::proto::v1::Cut;

use super::key::Key;
use crate::terminal::text;

/// The file that holds the id of a target.
pub const TARGET_FILE: &str = ".rushkv-target";

/// Random, and chosen when a target gets its first backup.
pub type TargetId = u32;

fn sign(key: &Key, name: &str) -> String {
    format!("{name}-{:016x}", key.tag(name))
}

/// Returns the name without its tag, if that is genuine.
fn authenticate<'a>(key: &Key, signed: &'a str) -> Option<&'a str> {
    let (name, _) = signed.rsplit_once('-')?;
    (sign(key, name) == signed).then_some(name)
}

/// Returns the name that a file has until it is complete. Its content may be torn, so only the tag vouches for it.
pub fn partial(key: &Key, file: &str, random: u32) -> String {
    sign(key, &format!("{file}.{random:08x}")) + ".partial"
}

/// The name of the directory of a backup.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    text: Arc<str>,
    pub cluster_id: Arc<str>,
    pub target: TargetId,
    /// Counts how often the target was taken over before this backup.
    pub term: u32,
}

impl BackupName {
    /// `random` makes the name unique.
    pub fn new(key: &Key, cluster: &Cut, target: TargetId, term: u32, random: u32) -> BackupName {
        let time = text::time(cluster.at_unix_ms).replace(['-', ':'], "");
        let text = sign(key, &format!("{time}_{}_{target:08x}-{term}-{random:08x}", cluster.cluster_id));
        BackupName { text: text.into(), cluster_id: cluster.cluster_id.as_str().into(), target, term }
    }

    pub fn parse(key: &Key, text: &str) -> Option<BackupName> {
        let [_, cluster_id, numbers] = authenticate(key, text)?.split('_').collect::<Vec<_>>()[..] else {
            return None;
        };
        let [target, term, _] = numbers.split('-').collect::<Vec<_>>()[..] else { return None };
        Some(BackupName {
            text: text.into(),
            cluster_id: cluster_id.into(),
            target: TargetId::from_str_radix(target, 16).ok()?,
            term: term.parse().ok()?,
        })
    }

    /// Returns whether a person would take a directory for a backup. All others are none of our business.
    pub fn is_alike(text: &str) -> bool {
        matches!(text.as_bytes().get(8..17), Some([b'T', .., b'Z', b'_']))
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The first file of a backup. It is removed after the last one is stored.
    pub fn marker(&self, key: &Key) -> String {
        sign(key, &format!("{self}/RUNNING"))
    }

    /// A segment has no tag, because the name of a point says how many there are.
    pub fn segment(&self, number: u64) -> String {
        format!("{self}/{number:09}.data")
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The place of a cut in the history of its cluster. It never goes back, whatever the clocks do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The sum of the revisions of all partitions.
    pub revisions: u128,
    pub metadata_revision: u64,
}

impl Position {
    pub fn of(cut: &Cut) -> Position {
        let revisions = cut.partitions.iter().map(|partition| u128::from(partition.revision)).sum();
        Position { revisions, metadata_revision: cut.metadata_revision }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PointName {
    pub backup: BackupName,
    /// Counts the points of the backup from 0.
    pub number: u64,
    /// The time of the cut, by the clock of a node. It may be wrong: see [`Timeline`](super::timeline::Timeline).
    pub at_unix_ms: u64,
    /// When the next point is due, or 0 if there is none.
    pub interval_ms: u64,
    /// How many segments the point needs, and the total size of their files.
    pub segments: u64,
    pub bytes: u64,
    pub position: Position,
}

/// Orders points by the history of their clusters.
pub type Order<'a> = (u32, Position, &'a BackupName, u64);

impl PointName {
    pub fn order(&self) -> Order<'_> {
        (self.backup.term, self.position, &self.backup, self.number)
    }

    pub fn file(&self, key: &Key) -> String {
        sign(key, &format!("{}/{}", self.backup, self.fields())) + ".point"
    }

    /// A copy of the last point, which says that the backup is finished.
    pub fn end_file(&self, key: &Key) -> String {
        sign(key, &format!("{}/END-{}", self.backup, self.fields()))
    }

    fn fields(&self) -> String {
        let PointName { number, at_unix_ms, interval_ms, segments, bytes, position, .. } = self;
        let Position { revisions, metadata_revision } = position;
        format!("{number:09}-{at_unix_ms}-{interval_ms}-{segments}-{bytes}-{revisions}-{metadata_revision}")
    }

    fn from_fields(backup: &BackupName, fields: &str) -> Option<PointName> {
        let [number, at, interval, segments, bytes, revisions, metadata] =
            fields.split('-').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        // Anyone can make names with the public key, and sums of these numbers must not overflow.
        let small = |text: &str| text.parse().ok().filter(|number: &u64| *number < 1 << 53);
        Some(PointName {
            backup: backup.clone(),
            number: small(number)?,
            at_unix_ms: small(at)?,
            interval_ms: small(interval)?,
            segments: small(segments)?,
            bytes: small(bytes)?,
            position: Position {
                revisions: revisions.parse().ok()?,
                metadata_revision: metadata.parse().ok()?,
            },
        })
    }

    /// Parses the result of [`PointName::file`].
    pub fn parse(key: &Key, file: &str) -> Option<PointName> {
        match FileName::parse(key, &BackupName::parse(key, file.split_once('/')?.0)?, file)? {
            FileName::Point(point) => Some(point),
            _ => None,
        }
    }
}

/// What a file in the directory of a backup is.
#[derive(Debug, PartialEq, Eq)]
pub enum FileName {
    Marker,
    Segment(u64),
    Point(PointName),
    End(PointName),
    /// One of the others while it is being written to a directory, or after its writer was killed.
    Partial,
}

impl FileName {
    /// Returns `None` if the writer of this backup has not chosen the name.
    pub fn parse(key: &Key, backup: &BackupName, file: &str) -> Option<FileName> {
        fn inside<'a>(backup: &BackupName, file: &'a str) -> Option<&'a str> {
            file.strip_prefix(backup.as_str())?.strip_prefix('/')
        }
        if let Some(partial) = file.strip_suffix(".partial") {
            return inside(backup, authenticate(key, partial)?).map(|_| FileName::Partial);
        }
        if let Some(segment) = file.strip_suffix(".data") {
            let number = inside(backup, segment)?.parse().ok()?;
            return (backup.segment(number) == file).then_some(FileName::Segment(number));
        }
        if let Some(point) = file.strip_suffix(".point") {
            return PointName::from_fields(backup, inside(backup, authenticate(key, point)?)?)
                .map(FileName::Point);
        }
        match inside(backup, authenticate(key, file)?)? {
            "RUNNING" => Some(FileName::Marker),
            end => PointName::from_fields(backup, end.strip_prefix("END-")?).map(FileName::End),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed_only_with_their_key_and_without_any_change() {
        let (key, other) = (Key::new([1; 32], None), Key::public());
        let backup = BackupName::new(&key, &Cut { cluster_id: "c-1".into(), ..Cut::default() }, 0xab, 2, 3);
        let position = Position { revisions: 1 << 70, metadata_revision: 9 };
        let point = PointName {
            backup: backup.clone(),
            number: 4,
            at_unix_ms: 5,
            interval_ms: 6,
            segments: 7,
            bytes: 8,
            position,
        };
        assert!(BackupName::is_alike(backup.as_str()) && !BackupName::is_alike("lost+found"));
        assert_eq!(BackupName::parse(&key, backup.as_str()).as_ref(), Some(&backup));
        assert_eq!(BackupName::parse(&other, backup.as_str()), None);
        assert_eq!(PointName::parse(&key, &point.file(&key)).as_ref(), Some(&point));
        insta::assert_snapshot!(
            [backup.marker(&key), backup.segment(1), point.file(&key), point.end_file(&key)].join("\n")
        );

        for (file, expected) in [
            (backup.marker(&key), FileName::Marker),
            (point.file(&key), FileName::Point(point.clone())),
            (point.end_file(&key), FileName::End(point)),
        ] {
            assert_eq!(FileName::parse(&key, &backup, &file), Some(expected));
            assert_eq!(FileName::parse(&key, &backup, &partial(&key, &file, 1)), Some(FileName::Partial));
            assert_eq!(FileName::parse(&other, &backup, &file), None);
            for at in 0..file.len() {
                let mut changed = file.clone().into_bytes();
                changed[at] ^= 1;
                assert_eq!(FileName::parse(&key, &backup, str::from_utf8(&changed).unwrap()), None);
            }
        }
    }
}
