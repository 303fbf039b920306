//! How far a replica is trusted, and what follows from that: whether it may vote, may serve, or is to be replaced.
//! [`Group::condition`](super::Group::condition) collects the facts. Everything here is free of side effects.
//!
//! That a partition is halted is no part of this. It is replicated state, and the same on all replicas.

use rushkv_base::corruption::{Cause, Corruption};

/// The facts are independent. For example, a power loss makes a suspect replica doubtful, too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    pub records: Records,
    pub log: Log,
    /// Whether the replica is distrusted, and is the only voter. No other one is then certain to have all its records.
    pub is_last_copy: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Records {
    Intact,
    /// They have failed verification, but the replica can still apply entries (invariant 11).
    Suspect(Corruption),
    /// The replica has stopped for good (invariant 15).
    Quarantined(Corruption),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Log {
    Trusted,
    /// It may have forgotten votes or entries (invariant 38).
    Doubtful,
    /// A leader has contradicted an entry that it has applied. It may have the only copy of that entry (invariant 40).
    Contradicted,
}

/// Whether a replica may vote, ask for votes, follow a leader and confirm its reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vote {
    Freely,
    /// Only as its [floor](crate::doubt) allows, and not at all until it has one.
    AboveFloor,
    Never,
}

/// What a replica is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// Writes, linearizable reads, and its hash. For the first two it also has to lead, which needs its [`Vote`].
    Current,
    Stale,
}

/// Why a replica may not serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection<'a> {
    Stopped(&'a str),
    Suspect,
}

/// What is to become of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposal {
    /// Nothing, unless it moves.
    Keep,
    /// It is never replaced or destroyed, even if it moves.
    Preserve,
    /// It transfers the leadership, and is quarantined once the other replicas agree with each other.
    Quarantine,
    /// It is replaced once the other replicas agree with each other.
    Replace,
}

impl Condition {
    /// Returns why the replica has stopped, if it has. The node's other replicas keep running.
    pub fn stop_reason(&self) -> Option<&str> {
        match (&self.records, self.log) {
            (Records::Quarantined(corruption), _) => Some(&corruption.text),
            (_, Log::Contradicted) => Some("a leader has contradicted an entry that this node has applied"),
            (Records::Intact | Records::Suspect(_), Log::Trusted | Log::Doubtful) => None,
        }
    }

    pub fn is_stopped(&self) -> bool {
        self.stop_reason().is_some()
    }

    /// Returns whether nothing speaks against the records.
    pub fn is_intact(&self) -> bool {
        self.may_serve(Service::Current).is_ok()
    }

    pub fn may_vote(&self) -> Vote {
        match self.log {
            _ if self.is_stopped() => Vote::Never,
            Log::Doubtful => Vote::AboveFloor,
            _ => Vote::Freely,
        }
    }

    pub fn may_serve(&self, service: Service) -> Result<(), Objection<'_>> {
        match (service, self.stop_reason(), &self.records) {
            // No majority can have outvoted the last copy, so each record with a valid checksum was once current.
            (Service::Stale, Some(_), _) if self.is_last_copy => Ok(()),
            (_, Some(why), _) => Err(Objection::Stopped(why)),
            (Service::Current, None, Records::Suspect(_)) => Err(Objection::Suspect),
            (_, None, _) => Ok(()),
        }
    }

    /// `has_witnessed_loss` says whether this node has seen that another one is outdated. A majority with such a node can use
    /// a log id twice, and then only the hashes show the contradiction.
    pub fn disposal(&self, has_witnessed_loss: bool) -> Disposal {
        match (&self.records, self.log) {
            (_, Log::Contradicted) => Disposal::Preserve,
            (Records::Quarantined(found), _) if found.cause == Cause::Outvoted && has_witnessed_loss => {
                Disposal::Preserve
            }
            (Records::Suspect(_), _) if !self.is_last_copy => Disposal::Quarantine,
            (Records::Quarantined(_), _) if !self.is_last_copy => Disposal::Replace,
            _ => Disposal::Keep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_has_its_rights_and_its_fate() {
        use Disposal::{Keep, Preserve, Quarantine, Replace};
        use Log::{Contradicted, Doubtful, Trusted};
        use Vote::{AboveFloor, Freely, Never};
        let found = |cause| Corruption { cause, text: "why".into() };
        let intact = &Records::Intact;
        let suspect = &Records::Suspect(found(Cause::Unreadable));
        let unreadable = &Records::Quarantined(found(Cause::Unreadable));
        let outvoted = &Records::Quarantined(found(Cause::Outvoted));
        // It serves: current, stale, and stale as the last copy. Its fate: as it is, after a loss, and as the last copy.
        for (records, log, vote, serves, fates) in [
            (intact, Trusted, Freely, [true, true, true], [Keep, Keep, Keep]),
            (intact, Doubtful, AboveFloor, [true, true, true], [Keep, Keep, Keep]),
            (intact, Contradicted, Never, [false, false, true], [Preserve, Preserve, Preserve]),
            (suspect, Trusted, Freely, [false, true, true], [Quarantine, Quarantine, Keep]),
            (suspect, Doubtful, AboveFloor, [false, true, true], [Quarantine, Quarantine, Keep]),
            (suspect, Contradicted, Never, [false, false, true], [Preserve, Preserve, Preserve]),
            (unreadable, Trusted, Never, [false, false, true], [Replace, Replace, Keep]),
            (unreadable, Doubtful, Never, [false, false, true], [Replace, Replace, Keep]),
            (unreadable, Contradicted, Never, [false, false, true], [Preserve, Preserve, Preserve]),
            (outvoted, Trusted, Never, [false, false, true], [Replace, Preserve, Keep]),
            (outvoted, Doubtful, Never, [false, false, true], [Replace, Preserve, Keep]),
            (outvoted, Contradicted, Never, [false, false, true], [Preserve, Preserve, Preserve]),
        ] {
            let one = Condition { records: records.clone(), log, is_last_copy: false };
            let last = Condition { is_last_copy: true, ..one.clone() };
            let served = [
                one.may_serve(Service::Current),
                one.may_serve(Service::Stale),
                last.may_serve(Service::Stale),
            ];
            assert_eq!([one.may_vote(), last.may_vote()], [vote; 2], "{one:?}");
            assert_eq!(served.map(|result| result.is_ok()), serves, "{one:?}");
            assert_eq!(last.is_intact(), one.is_intact(), "{one:?}");
            assert_eq!([one.disposal(false), one.disposal(true), last.disposal(false)], fates, "{one:?}");
        }
    }
}
