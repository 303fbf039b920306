//! Decides which proposals enter the log while tags are locked. [`decide`] has no side effects beyond its arguments.
//!
//! A proposal needs all its tags at once, and no later one takes a lock that is in its way. So everybody gets a turn, and shared
//! locks don't starve a write. Once their tags are free, these go before older proposals, which delays nobody for long, because they lock nothing:
//!
//! - A write to a single tag. However many transactions queue for a tag, the renewal of a key in it waits for only one.
//! - A Decide, because its attempt holds locks in other partitions.
//! - An `Assign`, because the keys that it gives up are unavailable until then.
//!
//! A procedure that writes enters the log before the locks of its batch, so neither has to wait for the other.
//!
//! Whoever can join the [convoy] of the proposal that takes a lock goes with it, which delays the others by no further commit.
//!
//! Users take turns: when one takes a lock, the first waiting proposal of each other user moves to the front.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rushkv_base::fair_limit::{Fraction, Holder, Holdings};
use rushkv_raft::{Admission, Demand, Footprint, Needs, ProposeError, Queued, Stage};
use tokio::time::Instant;

use super::slices::footprint_of_writes;
use super::{Blocker, convoy};
use crate::kv::{Command, decode_command};

/// Nobody waits for a lock that is older than this. Its home is probably down, and waiting calls would use up the memory
/// and the connections that calls for other keys need.
const LOCK_AGE_MAX: Duration = Duration::from_secs(2);

/// A call stops waiting this long before its deadline, so that its caller learns that it had no effect.
const MARGIN: Duration = Duration::from_millis(50);

/// The size of the proposals that wait in a partition, of which one user gets half. That is 1,024 small ones. It leaves most
/// of the group's queue to the proposals that release locks.
const WAITING_BYTES_MAX: usize = 8 * 1024 * 1024;
const WAITING_BYTES_MIN: usize = 4 * 1024;

/// How long a Finish that nobody needs yet waits for another proposal. On its own, it would be a third of the work of its transaction.
const LINGER: Duration = Duration::from_millis(10);

/// Returns whether the queue has only releases, which can all wait a little longer.
pub(super) fn may_linger(queue: &mut [Queued<'_>], now: Instant) -> bool {
    queue.iter_mut().all(|Queued { demand, .. }| {
        demand.needs == Needs::Release && now < *demand.since.get_or_insert(now) + LINGER
    })
}

/// Returns when a call stops waiting.
pub(super) fn give_up_at(blocker: Option<Blocker>, deadline: Instant) -> Instant {
    let latest = deadline.checked_sub(MARGIN).unwrap_or(deadline);
    blocker.map_or(latest, |blocker| latest.min(blocker.since + LOCK_AGE_MAX))
}

/// Returns an admission for each proposal in `queue`, which is in the order of arrival. `blocker` returns the oldest lock in the way
/// of a procedure or of a plain command, and `is_held` whether a hold that was placed by a given time delays a proposal.
pub(super) fn decide(
    queue: &mut [Queued<'_>],
    blocker: impl Fn(&Needs, bool) -> Option<Blocker>,
    is_held: impl Fn(&Needs, Instant) -> bool,
    now: Instant,
) -> Vec<Admission> {
    for Queued { command, demand, .. } in queue.iter_mut() {
        if demand.needs == Needs::Unknown {
            demand.needs = needs_of(command);
        }
    }
    let mut order: Vec<usize> = (0..queue.len()).collect();
    order.sort_by_key(|at| rank(queue[*at].demand, now));
    let mut admissions = vec![Admission::Go; queue.len()];
    let mut round = Round::default();
    for at in order {
        let queued = &mut queue[at];
        // Later holds don't count, so no series of readers delays a write for longer than one of them can.
        admissions[at] = match is_held(&queued.demand.needs, queued.demand.held_since.unwrap_or(now)) {
            true => hold(queued, now),
            false => round.admit(queued, &blocker, now),
        };
    }
    admissions
}

/// Makes a proposal wait for a hold. That is brief and not its user's fault, so only its deadline applies.
fn hold(Queued { demand, deadline, .. }: &mut Queued<'_>, now: Instant) -> Admission {
    if now >= give_up_at(None, *deadline) {
        let why = "a snapshot of a key is being taken; nothing was changed";
        return Admission::Refuse(ProposeError::Locked(why.into()));
    }
    demand.held_since.get_or_insert(now);
    demand.since.get_or_insert(now);
    Admission::Wait
}

/// What the earlier proposals in the order have claimed.
#[derive(Debug, Default)]
struct Round {
    /// The tags that each user is about to lock.
    locking: BTreeMap<Holder, Tags>,
    /// The tags of the plain commands that go. A lock on them would enter the log before these writes.
    written: Tags,
    /// The tags of the proposals that wait.
    wanted: Tags,
    waiting: Holdings<u64>,
    /// The users that have a proposal at the front in the next round.
    passed_over: BTreeSet<Holder>,
    /// The length of each convoy that goes, by its tag, its user and its home.
    convoys: BTreeMap<(u64, Holder, u32), usize>,
    /// The ids of the links that go.
    links: BTreeSet<u64>,
}

impl Round {
    fn admit(
        &mut self,
        Queued { command, demand, deadline, is_procedure }: &mut Queued<'_>,
        blocker: impl Fn(&Needs, bool) -> Option<Blocker>,
        now: Instant,
    ) -> Admission {
        let needs = &demand.needs;
        let blocker = blocker(needs, *is_procedure);
        let stage = Stage::of(needs, *is_procedure);
        let is_early = demand.link.and_then(|link| link.after).is_some_and(|id| !self.links.contains(&id));
        if blocker.is_none() && stage < Stage::Lock && !is_early {
            self.links.extend(demand.link.map(|link| link.id));
            return Admission::Go;
        }
        let convoy = convoy_of(demand);
        if let Some(length) = convoy.and_then(|convoy| self.convoys.get_mut(&convoy))
            && *length < convoy::LENGTH_MAX
        {
            *length += 1;
            return Admission::Go;
        }
        let is_lock = stage == Stage::Lock;
        // Waiting keeps only locks away from a proposal, so writes need not take turns with it.
        let is_behind = is_lock && (self.wanted.conflicts_with(needs) || self.written.conflicts_with(needs));
        let locker = self.locking.iter().find(|(_, tags)| tags.conflicts_with(needs)).map(|(user, _)| *user);
        if blocker.is_none() && !is_behind && !is_early && locker.is_none() {
            self.convoys.extend(convoy.map(|convoy| (convoy, 1)));
            let claimed =
                if is_lock { self.locking.entry(demand.user).or_default() } else { &mut self.written };
            claimed.add(needs);
            return Admission::Go;
        }
        if now >= give_up_at(blocker, *deadline) || demand.until.is_some_and(|until| now >= until) {
            let queued = || "a key is in use by other transactions; nothing was changed".to_string();
            let why = blocker.map_or_else(queued, |blocker| blocker.describe());
            return Admission::Refuse(ProposeError::Locked(why));
        }
        let user = demand.user.unwrap_or(0);
        if self.waiting.room(&user, Fraction::Half, WAITING_BYTES_MAX) == 0 {
            return Admission::Refuse(ProposeError::Overloaded);
        }
        self.waiting.add(user, command.len().max(WAITING_BYTES_MIN));
        self.wanted.add(needs);
        demand.since.get_or_insert(now);
        if locker.is_some_and(|locker| locker != demand.user) && self.passed_over.insert(demand.user) {
            demand.passed_over_at.get_or_insert(now);
        }
        Admission::Wait
    }
}

fn convoy_of(demand: &Demand) -> Option<(u64, Holder, u32)> {
    Some((*demand.needs.footprint()?.exclusive.first()?, demand.user, demand.convoy?))
}

/// The proposal with the lowest rank is considered first.
fn rank(demand: &Demand, now: Instant) -> impl Ord + use<> {
    let turn = (demand.passed_over_at.is_none(), demand.passed_over_at);
    let link = demand.link.map_or(u64::MAX, |link| link.turn);
    (link, !goes_first(demand), turn, demand.since.unwrap_or(now))
}

fn goes_first(demand: &Demand) -> bool {
    match &demand.needs {
        Needs::Everything => true,
        // If those that have not waited went first, too, a stream of them would keep each lock out of the log.
        Needs::Decide(_) => demand.since.is_some(),
        Needs::Write(tags) => tags.shared.len() + tags.exclusive.len() == 1 && demand.since.is_some(),
        Needs::Lock(_) | Needs::Nothing | Needs::Release | Needs::Unknown => false,
    }
}

/// Returns what a command needs that is not a procedure.
fn needs_of(command: &[u8]) -> Needs {
    match decode_command(command) {
        Ok(Command::Writes(writes)) => {
            Needs::Write(footprint_of_writes(writes.into_iter().map(|write| write.key).collect()))
        }
        Ok(Command::Delete(deletion)) => Needs::Write(footprint_of_writes(deletion.keys)),
        // The leader leaves locked tags out of its removals, so only a hold delays them.
        Ok(Command::RemoveExpired(expired)) => {
            let written = expired.into_iter().map(|expired| expired.key).collect();
            Needs::Write(Footprint { written, ..Footprint::default() })
        }
        // A split or a restore must find no intent, because only records move.
        Ok(Command::Assign(_)) => Needs::Everything,
        _ => Needs::Nothing,
    }
}

#[derive(Debug, Default)]
struct Tags {
    shared: BTreeSet<u64>,
    exclusive: BTreeSet<u64>,
    is_everything: bool,
}

impl Tags {
    fn add(&mut self, needs: &Needs) {
        match needs {
            Needs::Write(tags) | Needs::Decide(tags) | Needs::Lock(tags) => {
                self.shared.extend(&tags.shared);
                self.exclusive.extend(&tags.exclusive);
            }
            Needs::Everything | Needs::Unknown => self.is_everything = true,
            Needs::Nothing | Needs::Release => {}
        }
    }

    fn conflicts_with(&self, needs: &Needs) -> bool {
        match needs {
            Needs::Write(tags) | Needs::Decide(tags) | Needs::Lock(tags) => {
                self.is_everything
                    || tags.shared.iter().chain(&tags.exclusive).any(|tag| self.exclusive.contains(tag))
                    || tags.exclusive.iter().any(|tag| self.shared.contains(tag))
            }
            Needs::Everything | Needs::Unknown => {
                self.is_everything || !self.shared.is_empty() || !self.exclusive.is_empty()
            }
            Needs::Nothing | Needs::Release => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rushkv_base::types::PartitionId;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn writing(tags: &[u64]) -> Footprint {
        Footprint { exclusive: tags.to_vec(), ..Footprint::default() }
    }

    fn testing(tags: &[u64]) -> Footprint {
        Footprint { shared: tags.to_vec(), ..Footprint::default() }
    }

    fn demands(needs: impl IntoIterator<Item = Needs>) -> Vec<Demand> {
        needs.into_iter().map(|needs| Demand { needs, ..Demand::default() }).collect()
    }

    /// Runs a round in which the tag 1 has been locked for a while, or not at all. Removes all proposals that don't wait.
    fn round(demands: &mut Vec<Demand>, lock_age: Option<Duration>) -> Vec<Admission> {
        let (command, now) = (Bytes::new(), Instant::now() + 10 * SECOND);
        let lock = lock_age.map(|age| Blocker { since: now - age, home: PartitionId(7) });
        let locked = Tags { exclusive: [1].into(), ..Tags::default() };
        let mut queue: Vec<Queued<'_>> = demands
            .iter_mut()
            .map(|demand| {
                let is_procedure = matches!(demand.needs, Needs::Lock(_) | Needs::Decide(_));
                Queued { command: &command, demand, deadline: now + SECOND, is_procedure }
            })
            .collect();
        let admissions =
            decide(&mut queue, |needs, _| lock.filter(|_| locked.conflicts_with(needs)), |_, _| false, now);
        let mut each = admissions.iter();
        demands.retain(|_| each.next() == Some(&Admission::Wait));
        admissions
    }

    #[test]
    fn nobody_locks_a_tag_that_an_older_proposal_waits_for() {
        use Admission::{Go, Wait};
        use Needs::{Lock, Nothing, Write};
        let mut queue = demands([
            Lock(writing(&[1, 2])),
            Lock(writing(&[2, 3])),
            Lock(writing(&[3])),
            Lock(writing(&[4])),
            Nothing,
        ]);
        assert_eq!(round(&mut queue, Some(SECOND)), [Wait, Wait, Wait, Go, Go]);
        assert_eq!(round(&mut queue, None), [Go, Wait, Wait], "the first one locks its tags");
        let mut queue = demands([Write(writing(&[1, 2])), Lock(writing(&[2]))]);
        assert_eq!(round(&mut queue, Some(SECOND)), [Wait, Wait]);
        assert_eq!(round(&mut queue, None), [Go, Wait]);
    }

    #[test]
    fn a_repeated_attempt_keeps_its_place() {
        let mut queue = demands([Needs::Lock(writing(&[1]))]);
        round(&mut queue, Some(SECOND));
        queue.push(Demand {
            needs: Needs::Lock(writing(&[1])),
            since: Some(Instant::now()),
            ..Demand::default()
        });
        assert_eq!(round(&mut queue, None), [Admission::Wait, Admission::Go]);
    }

    #[test]
    fn a_waiting_transaction_keeps_no_write_from_a_free_tag() {
        let mut queue =
            demands([Needs::Lock(writing(&[1, 2])), Needs::Everything, Needs::Write(writing(&[2]))]);
        assert_eq!(round(&mut queue, Some(SECOND)), [Admission::Wait, Admission::Wait, Admission::Go]);
    }

    #[test]
    fn a_split_and_a_commit_wait_only_for_the_present_locks() {
        use Admission::{Go, Wait};
        use Needs::{Decide, Everything, Lock};
        let mut queue = demands([Lock(writing(&[1])), Lock(writing(&[5])), Everything]);
        assert_eq!(round(&mut queue, Some(SECOND)), [Wait, Wait, Wait]);
        assert_eq!(round(&mut queue, None), [Wait, Wait, Go]);
        queue.extend(demands([Decide(writing(&[1]))]));
        assert_eq!(round(&mut queue, Some(SECOND)), [Wait, Go, Wait]);
        assert_eq!(round(&mut queue, None), [Go, Go], "the commit precedes the lock in its batch");
    }

    #[test]
    fn writes_and_locks_of_one_tag_take_turns() {
        use Admission::{Go, Wait};
        use Needs::{Lock, Write};
        let mut queue = demands([Lock(writing(&[1])), Lock(writing(&[1])), Write(writing(&[1]))]);
        assert_eq!(round(&mut queue, Some(SECOND)), [Wait, Wait, Wait]);
        queue.extend(demands([Write(writing(&[1]))]));
        assert_eq!(round(&mut queue, None), [Wait, Wait, Go, Go]);
        queue.extend(demands([Write(writing(&[1]))]));
        assert_eq!(round(&mut queue, None), [Go, Wait, Wait], "new writes don't keep the lock out");
        assert_eq!(round(&mut queue, Some(SECOND)), [Wait, Wait]);
        assert_eq!(round(&mut queue, None), [Wait, Go]);
    }

    #[test]
    fn shared_locks_go_together_but_wait_behind_a_write() {
        use Admission::{Go, Wait};
        use Needs::{Decide, Lock, Write};
        let mut queue = demands([Lock(testing(&[2])), Lock(testing(&[2])), Decide(testing(&[2]))]);
        assert_eq!(round(&mut queue, None), [Go, Go, Go]);
        let mut queue = demands([Lock(testing(&[2])), Write(writing(&[2])), Lock(testing(&[2]))]);
        assert_eq!(round(&mut queue, None), [Go, Wait, Wait]);
        assert_eq!(round(&mut queue, None), [Go, Wait]);
        assert_eq!(round(&mut demands([Lock(testing(&[1]))]), Some(SECOND)), [Wait]);
    }

    #[test]
    fn a_convoy_has_the_waiting_locks_of_one_home_and_one_user() {
        use Admission::{Go, Wait};
        let lock = |(user, convoy)| Demand {
            needs: Needs::Lock(writing(&[1])),
            user: Some(user),
            convoy,
            ..Demand::default()
        };
        let mut queue = Vec::from(
            [(7, Some(1)), (7, Some(2)), (7, None), (7, Some(1)), (8, Some(1)), (7, Some(2))].map(lock),
        );
        assert_eq!(round(&mut queue, Some(SECOND)), vec![Wait; 6]);
        assert_eq!(round(&mut queue, None), [Go, Wait, Wait, Go, Wait, Wait]);
        assert_eq!(round(&mut queue, None), [Wait, Wait, Go, Wait], "it is the turn of the other user");
        assert_eq!(round(&mut queue, None), [Go, Wait, Go]);
        let mut queue = Vec::from_iter((0..=convoy::LENGTH_MAX).map(|_| lock((7, Some(1)))));
        round(&mut queue, None);
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn a_decide_goes_only_with_or_after_its_predecessor() {
        use Admission::{Go, Wait};
        let decide = |(id, tag, after)| {
            let link = Some(rushkv_raft::Link { id, turn: id, after });
            Demand { needs: Needs::Decide(writing(&[tag])), link, ..Demand::default() }
        };
        let mut queue =
            Vec::from([(13, 5, Some(12)), (11, 5, None), (12, 1, Some(11)), (22, 5, Some(21))].map(decide));
        assert_eq!(round(&mut queue, Some(SECOND)), [Wait, Go, Wait, Wait]);
        queue[1] = decide((12, 1, None));
        assert_eq!(round(&mut queue, None), [Go, Go, Wait]);
    }

    #[test]
    fn users_take_turns_at_a_lock() {
        let of = |user| Demand { needs: Needs::Lock(writing(&[1])), user: Some(user), ..Demand::default() };
        let mut queue = Vec::from([7, 7, 7, 7, 8, 8, 8, 9].map(of));
        let mut served = Vec::new();
        while !queue.is_empty() {
            let users: Vec<u64> = queue.iter().filter_map(|demand| demand.user).collect();
            let admissions = round(&mut queue, None);
            served.extend(
                admissions.iter().position(|admission| *admission == Admission::Go).map(|at| users[at]),
            );
        }
        assert_eq!(served, [7, 8, 9, 7, 8, 7, 8, 7]);
    }

    #[test]
    fn a_write_waits_only_for_the_holds_that_it_has_found() {
        let command = Bytes::new();
        let start = Instant::now();
        let mut demand =
            Demand { needs: Needs::Write(writing(&[1])), until: Some(start), ..Demand::default() };
        let mut admit = |placed_at: Instant, now| {
            let queued = Queued {
                command: &command,
                demand: &mut demand,
                deadline: start + 5 * SECOND,
                is_procedure: false,
            };
            decide(&mut [queued], |_, _| None, |_, since| placed_at <= since, now).remove(0)
        };
        assert_eq!(admit(start, start), Admission::Wait);
        assert_eq!(admit(start, start + SECOND), Admission::Wait, "its patience is for locks");
        assert!(matches!(admit(start, start + 5 * SECOND), Admission::Refuse(ProposeError::Locked(_))));
        assert_eq!(admit(start + SECOND, start + SECOND), Admission::Go);
    }

    proptest::proptest! {
        #[test]
        fn a_lock_conflicts_with_nothing_that_follows_it_in_its_batch(kinds in proptest::collection::vec((0..4u8, 0..3u64, 0..3u64, 0..3u32), 1..8)) {
            let demand = |&(kind, first, second, age): &(u8, u64, u64, u32)| {
                let tags = Footprint { shared: Vec::from_iter((second != first).then_some(second)), ..writing(&[first]) };
                let needs = [Needs::Lock, Needs::Write, Needs::Decide, |_| Needs::Everything][usize::from(kind)](tags);
                Demand { needs, since: (age > 0).then(|| Instant::now() + age * SECOND), ..Demand::default() }
            };
            let mut queue: Vec<Demand> = kinds.iter().map(demand).collect();
            let all: Vec<Needs> = queue.iter().map(|demand| demand.needs.clone()).collect();
            let admissions = round(&mut queue, None);
            let going: Vec<&Needs> = all.iter().zip(admissions).filter(|(_, admission)| *admission == Admission::Go).map(|it| it.0).collect();
            proptest::prop_assert!(!going.is_empty());
            for lock in going.iter().filter(|needs| matches!(needs, Needs::Lock(_))) {
                let mut locked = Tags::default();
                locked.add(lock);
                let later = going.iter().filter(|needs| !matches!(needs, Needs::Decide(_)));
                proptest::prop_assert_eq!(later.filter(|needs| locked.conflicts_with(needs)).count(), 1);
            }
        }
    }

    #[test]
    fn nobody_waits_for_an_old_lock() {
        let admissions = round(
            &mut demands([Needs::Write(writing(&[1, 2])), Needs::Write(writing(&[2]))]),
            Some(LOCK_AGE_MAX),
        );
        let [Admission::Refuse(error), Admission::Go] = &admissions[..] else { panic!("{admissions:?}") };
        assert!(error.to_string().contains("waits for partition p7"), "{error}");
    }

    #[test]
    fn one_user_leaves_room_for_others_to_wait() {
        let mut queue = demands(vec![Needs::Lock(writing(&[1])); 3000]);
        queue.push(Demand { needs: Needs::Write(writing(&[1])), user: Some(9), ..Demand::default() });
        assert_eq!(round(&mut queue, Some(SECOND)).last(), Some(&Admission::Wait));
        assert_eq!(queue.len(), 1024 + 1);
    }
}
