//! Why data is not trusted. It is stored as the text of an error, which operators read, so this is the one place that derives
//! a [`Cause`] from such a text. Everything else decides by that type.

use std::fmt;
use std::sync::Arc;

/// The phrases that give a text its cause. They are part of the stored format, so never change them.
pub const OUTVOTED: &str = "the majority of the replicas has";
pub const MERGING: &str = "merging tables";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The records are readable, but differ from those of the majority.
    Outvoted,
    /// A merge of the engine has failed. Merges also read deleted records, so a scan can't refute this.
    FailedMerge,
    /// Something can't be read, or does not match its checksum.
    Unreadable,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    pub cause: Cause,
    pub text: Arc<str>,
}

impl Corruption {
    pub fn decode(text: &str) -> Corruption {
        let phrases = [(OUTVOTED, Cause::Outvoted), (MERGING, Cause::FailedMerge)];
        let found = phrases.into_iter().find(|(phrase, _)| text.contains(phrase));
        Corruption { cause: found.map_or(Cause::Unreadable, |(_, cause)| cause), text: text.into() }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_format_19_keep_their_causes() {
        let outvoted = "malformed records: their hash at log index 7 is 0000000000000000000000000000000a; the majority \
                        of the replicas has 0000000000000000000000000000000b";
        for (text, cause) in [
            (outvoted, Cause::Outvoted),
            ("fjall: merging tables: Storage(ChecksumMismatch)", Cause::FailedMerge),
            ("malformed record: the checksum does not match", Cause::Unreadable),
            ("", Cause::Unreadable),
        ] {
            assert_eq!(Corruption::decode(text), Corruption { cause, text: text.into() });
        }
    }
}
