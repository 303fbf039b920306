//! A model of one key. It defines the effect of each request, and the possible responses.

/// The precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Condition {
    None,
    /// The key exists and has this version.
    Version(u64),
    /// The key does not exist.
    Absent,
}

/// A request for the key. Values are represented by numbers. Each put in a history has its own number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Get,
    Put {
        value: u64,
        condition: Condition,
    },
    Delete {
        condition: Condition,
    },
    /// A put without a condition, whose record may disappear after `lives_ns`, but not before. During a search,
    /// `lives_ns` is a point in time instead of a duration.
    PutExpiring {
        value: u64,
        lives_ns: u64,
    },
    /// If the key exists, its record may disappear after `lives_ns`, but not before.
    Touch {
        lives_ns: u64,
    },
    /// Adds a number to the value. A missing record counts as 0.
    Add {
        delta: u64,
    },
}

impl Call {
    /// Returns the time after which the record that the call writes may disappear.
    fn expires_ns(self) -> u64 {
        match self {
            Call::PutExpiring { lives_ns, .. } | Call::Touch { lives_ns } => lives_ns,
            Call::Get | Call::Put { .. } | Call::Delete { .. } | Call::Add { .. } => u64::MAX,
        }
    }
}

/// The response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Found {
        value: u64,
        version: u64,
        revision: u64,
    },
    Missing,
    Written {
        version: u64,
        revision: u64,
    },
    Deleted {
        existed: bool,
        revision: u64,
    },
    Touched {
        existed: bool,
        revision: u64,
    },
    /// The response to an addition, with the sum.
    Added {
        value: u64,
        version: u64,
        revision: u64,
    },
    /// The precondition failed. The version is 0 if the key did not exist.
    Refused {
        current_version: u64,
    },
    /// The outcome of a write is unknown: it may take effect at any time after its invocation, or never.
    Unknown,
}

/// Represents every value that was never read. There is no need to distinguish these values.
pub(super) const UNREAD: u64 = u64::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Record {
    pub value: u64,
    /// Number of puts since the record was created, including the first one.
    pub version: u64,
    /// `None` if no response has contained the revision yet.
    pub revision: Option<u64>,
    /// If the revision is unknown: the last one that was known before the write. Otherwise 0.
    pub written_after: u64,
    /// The time after which the record may disappear, or `u64::MAX` if it does not expire.
    pub expires_ns: u64,
}

/// The state of the key between two operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct State {
    pub record: Option<Record>,
    /// The last known revision. Revisions increase with every write.
    pub revision: u64,
}

impl State {
    fn version(&self) -> u64 {
        self.record.map_or(0, |record| record.version)
    }

    fn allows(&self, condition: Condition) -> bool {
        match condition {
            Condition::None => true,
            Condition::Version(version) => self.record.is_some_and(|record| record.version == version),
            Condition::Absent => self.record.is_none(),
        }
    }

    fn put(self, value: u64, revision: Option<u64>, expires_ns: u64) -> State {
        let written_after = if revision.is_none() { self.revision } else { 0 };
        let record = Record { value, version: self.version() + 1, revision, written_after, expires_ns };
        State { record: Some(record), revision: revision.unwrap_or(self.revision) }
    }

    /// Returns the state after an addition, which does not change when the record expires.
    fn add(self, delta: u64, revision: Option<u64>) -> State {
        let (value, expires_ns) =
            self.record.map_or((0, u64::MAX), |record| (record.value, record.expires_ns));
        self.put(value + delta, revision, expires_ns)
    }

    /// Returns the state after the record has expired, or `None` if it can't have expired by `now_ns`.
    pub(super) fn expired(self, now_ns: u64) -> Option<State> {
        self.record.filter(|record| record.expires_ns <= now_ns).map(|_| State { record: None, ..self })
    }

    /// Returns the state after the request, or `None` if the request can't return `answer` in this state. Also returns
    /// `None` if the outcome is unknown and the request would have no effect, because that does not lead to a new
    /// state.
    pub(super) fn after(self, call: Call, answer: Answer) -> Option<State> {
        let is_newer = |revision: u64| revision > self.revision;
        match (call, answer) {
            (Call::Get, Answer::Missing) => self.record.is_none().then_some(self),
            (Call::Get, Answer::Found { value, version, revision }) => {
                let record =
                    self.record.filter(|record| record.value == value && record.version == version)?;
                match record.revision {
                    Some(known) => (known == revision).then_some(self),
                    None => {
                        // A later revision is that of a touch, which came after the write.
                        let is_before_touch =
                            self.revision == record.written_after || revision < self.revision;
                        let known = Record { revision: Some(revision), written_after: 0, ..record };
                        (revision > record.written_after && is_before_touch)
                            .then_some(State { record: Some(known), revision: revision.max(self.revision) })
                    }
                }
            }
            (
                Call::Put { condition, .. } | Call::Delete { condition },
                Answer::Refused { current_version },
            ) => (!self.allows(condition) && self.version() == current_version).then_some(self),
            (Call::Put { condition, .. } | Call::Delete { condition }, _) if !self.allows(condition) => None,
            (
                Call::Put { value, .. } | Call::PutExpiring { value, .. },
                Answer::Written { version, revision },
            ) => {
                let next = self.put(value, Some(revision), call.expires_ns());
                (next.version() == version && is_newer(revision)).then_some(next)
            }
            (Call::Put { value, .. } | Call::PutExpiring { value, .. }, Answer::Unknown) => {
                Some(self.put(value, None, call.expires_ns()))
            }
            (Call::Touch { .. }, Answer::Touched { existed, revision }) => {
                let is_possible = self.record.is_some() == existed && is_newer(revision);
                let touched = |record: Record| Record { expires_ns: call.expires_ns(), ..record };
                is_possible.then_some(State { record: self.record.map(touched), revision })
            }
            (Call::Touch { .. }, Answer::Unknown) => {
                let touched = |record: Record| Record { expires_ns: call.expires_ns(), ..record };
                self.record.map(|record| State { record: Some(touched(record)), ..self })
            }
            (Call::Add { delta }, Answer::Added { value, version, revision }) => {
                let next = self.add(delta, Some(revision));
                let is_possible = next.record.is_some_and(|record| record.value == value);
                (is_possible && next.version() == version && is_newer(revision)).then_some(next)
            }
            (Call::Add { delta }, Answer::Unknown) => Some(self.add(delta, None)),
            (Call::Delete { .. }, Answer::Deleted { existed, revision }) => {
                let is_possible = self.record.is_some() == existed && is_newer(revision);
                is_possible.then_some(State { record: None, revision })
            }
            (Call::Delete { .. }, Answer::Unknown) => {
                self.record.map(|_| State { record: None, revision: self.revision })
            }
            // The answer does not match the request.
            _ => None,
        }
    }
}
