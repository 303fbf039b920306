#!/usr/bin/env python3
"""Checks the argument in crates/raft/src/group/follower_reads.rs, by trying all orders of its steps.

Two partitions have one key each, which one put changes from 0 to 1. One client reads both keys in a pass on the followers. Another one
gets two keys in turn, from any replica. One leader can be deposed. Each history has to be linearizable, and each bug has to give one
that is not. Exits with 1 otherwise.
"""

import functools
import itertools
import sys
from typing import NamedTuple

BUGS = [
    "a follower applies before its leader",
    "a read does not wait for its position",
    "a read joins a round that has begun",
    "a deposed leader names its position",
    "a Validate uses the position of its Open",
]
# The steps of the pass: an Open and a Validate for each partition.
PASS = (0, 1, 0, 1)


class Partition(NamedTuple):
    committed: int = 0
    leader: int = 0
    follower: int = 0
    # What a deposed leader has applied.
    deposed: int | None = None


class State(NamedTuple):
    partitions: tuple = (Partition(), Partition())
    # For each call that has begun, the calls that had ended before.
    begun: frozenset = frozenset()
    # Each call that has ended, with the pairs of a partition and a value that it has seen.
    ended: frozenset = frozenset()
    # The position that each client waits for.
    positions: tuple = (None, None)
    passed: tuple = ()


def changed(items, at, item):
    return (*items[:at], item, *items[at + 1 :])


def begin(state, call):
    if call in dict(state.begun):
        return state
    return state._replace(begun=state.begun | {(call, frozenset(dict(state.ended)))})


def end(state, call, seen=()):
    return state._replace(ended=state.ended | {(call, seen)})


def replica_steps(state, bug):
    for at, old in enumerate(state.partitions):

        def after(base=state, at=at, old=old, **fields):
            return base._replace(partitions=changed(base.partitions, at, old._replace(**fields)))

        put = ("put", at)
        yield after(begin(state, put), committed=1)
        yield after(leader=old.committed)
        yield after(follower=max(old.follower, old.committed if bug == BUGS[0] else old.leader))
        if old.leader:
            yield end(state, put)
        if at == 0 and old.deposed is None:
            # The successor serves nothing before it has applied an entry of its own term.
            yield after(deposed=old.leader, leader=old.committed)


def follower_steps(state, client, at, bug, asks=True):
    """Yield each next state, and the value if the read is complete."""
    partition, position = state.partitions[at], state.positions[client]
    if position is None:
        answers = {partition.leader if asks else 0}
        answers |= {0} if bug == BUGS[2] else set()
        answers |= {partition.deposed} - {None} if bug == BUGS[3] else set()
        for answer in answers:
            yield state._replace(positions=changed(state.positions, client, answer)), None
    elif partition.follower >= position or bug == BUGS[1]:
        yield state._replace(positions=changed(state.positions, client, None)), partition.follower


def pass_steps(state, bug):
    step = len(state.passed)
    if step == len(PASS):
        return
    asks = step < 2 or bug != BUGS[4]
    for after, value in follower_steps(begin(state, "pass"), 0, PASS[step], bug, asks):
        passed = state.passed if value is None else (*state.passed, value)
        after = after._replace(passed=passed)
        # A pass that fails has no result.
        yield end(after, "pass", tuple(enumerate(passed[:2]))) if passed and passed[:2] == passed[2:] else after


def get_steps(state, keys, bug):
    turn = sum(("get", turn) in dict(state.ended) for turn in range(len(keys)))
    if turn == len(keys):
        return
    call, at = ("get", turn), keys[turn]
    state = begin(state, call)
    if state.positions[1] is None:
        yield end(state, call, ((at, state.partitions[at].leader),))
    for after, value in follower_steps(state, 1, at, bug):
        yield after if value is None else end(after, call, ((at, value),))


@functools.cache
def is_linearizable(begun, ended):
    earlier, seen = dict(begun), dict(ended)
    # A put that has not ended can come last, so it need not be left out.
    calls = [call for call in earlier if call in seen or call[0] == "put"]

    def fits(call, before):
        return earlier[call] <= before and all(value == (("put", at) in before) for at, value in seen.get(call, ()))

    return any(
        all(fits(call, set(order[:at])) for at, call in enumerate(order)) for order in itertools.permutations(calls)
    )


def explore(bug=None):
    """Return the number of states, or None if a history is not linearizable."""
    count = 0
    for keys in itertools.product((0, 1), repeat=2):
        known, pending = {State()}, [State()]
        while pending:
            state = pending.pop()
            if not is_linearizable(state.begun, state.ended):
                return None
            new = {*replica_steps(state, bug), *pass_steps(state, bug), *get_steps(state, keys, bug)} - known
            known |= new
            pending += new
        count += len(known)
    return count


def main():
    states = explore()
    print(f"all {states} states are linearizable" if states else "WRONG: a history is not linearizable")
    missed = [bug for bug in BUGS if explore(bug)]
    for bug in BUGS:
        print(f"{'WRONG: not caught' if bug in missed else 'caught'}: {bug}")
    return int(not states or bool(missed))


if __name__ == "__main__":
    sys.exit(main())
