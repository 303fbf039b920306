"""How locks, and keys that live as long as their process, have failed in other libraries."""

import functools
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import SLACK, WAIT_MAX, freeze, poll
from harness.driver import ALL_DRIVERS, outcome_of

# A time to live that no test waits for.
LONG = 3600


@pytest.mark.parametrize("rounds", [50, pytest.param(1000, marks=pytest.mark.slow)])
def test_a_cancelled_call_leaves_no_lock(shared, connect, key, rounds):
    client, other = connect(shared.url), connect(shared.url)
    client.call("get", key=key)
    started = time.monotonic()
    for _ in range(5):
        client.call("close", handle=client.open("lock", key=key, ttl=LONG))
    usual, cancellations = (time.monotonic() - started) / 5, 0
    for handle in range(-rounds, 0):
        outcome = client.outcome("lock", handle=handle, key=key, ttl=LONG, cancel_after=random.uniform(0, 1.5 * usual))
        if outcome == "ok":
            outcome = client.outcome("close", handle=handle, cancel_after=random.uniform(0, usual / 3))
        cancellations += outcome == "cancelled"
        other.call("close", handle=other.open("lock", key=key, ttl=LONG, wait=3 * SLACK))
    assert cancellations > rounds / 10


def test_a_wait_limits_the_whole_call(cluster, connect, key):
    client = connect(cluster.url)
    client.call("get", key=key)
    with cluster.frozen(0, 1, 2):
        started = time.monotonic()
        assert client.outcome("lock", handle=-1, key=key, ttl=10, wait=0.2) == "unavailable"
        assert time.monotonic() - started < SLACK


def test_a_candidate_does_not_wait_for_its_own_write(proxied, connect, key):
    client = connect(proxied.url)
    client.call("put", key="first", value="")
    with proxied.proxy.losing_responses(after=lambda: proxied.read(key) is not None):
        locking = client.start("lock", handle=-1, key=key, value="10.0.0.1", ttl=LONG, timeout=4)
        poll("the put has arrived", lambda: proxied.proxy.loses_responses, WAIT_MAX)
        # No single call waits for this long.
        time.sleep(6)
        assert not locking.done()
    assert outcome_of(locking) == "ok" and client.call("held", handle=-1)


def test_a_stopped_process_knows_that_it_has_lost_its_lock(shared, connect, key):
    client = connect(shared.url)
    lock = client.open("lock", key=key, ttl=SLACK)
    freeze(client.process)
    held = client.start("held", handle=lock)
    time.sleep(3 * SLACK)
    client.process.send_signal(signal.SIGCONT)
    assert held.result(WAIT_MAX) is False
    assert client.outcome("close", handle=lock) == "lost"


def test_a_short_timeout_of_the_call_does_not_cost_the_lock(proxied, connect, key):
    client = connect(proxied.url)
    client.call("put", key="first", value="")
    lock = client.open("lock", key=key, ttl=3 * SLACK, timeout=0.2)
    proxied.proxy.delay = 0.3
    time.sleep(4 * SLACK)
    assert client.call("held", handle=lock)


def test_a_connection_that_is_dropped_silently_does_not_cost_the_lock(proxied, connect, key):
    client = connect(proxied.url)
    # This opens the pipelines, too.
    for _ in range(50):
        client.call("get", key=key)
    # With this time, pings would notice the drop too late.
    lock = client.open("lock", key=key, ttl=12)
    proxied.proxy.drop_silently()
    time.sleep(12.5)
    assert client.call("held", handle=lock)


@pytest.mark.parametrize("change", [["delete"], ["put", "another"]])
@pytest.mark.parametrize("after", [0, 0.5])
def test_a_holder_learns_of_a_loss_before_its_next_renewal(shared, connect, key, change, after):
    client = connect(shared.url)
    lock = client.open("lock", key=key, ttl=LONG)
    time.sleep(after)
    shared.cli(change[0], key, *change[1:])
    poll("the loss is reported", lambda: not client.call("held", handle=lock), WAIT_MAX)


def test_a_registration_returns_after_an_outage(proxied, connect):
    client = connect(proxied.url)
    free, taken = (client.open("register", key=name, value="mine", ttl=2) for name in ("free", "taken"))
    with proxied.proxy.outage():
        time.sleep(4)
        assert not client.call("held", handle=free) and client.call("losses", handle=free) >= 1
        poll("the key has expired", lambda: proxied.read("free") is None, WAIT_MAX)
        proxied.cli("put", "taken", "theirs")
    poll("the key is registered again", lambda: client.call("held", handle=free), WAIT_MAX)
    time.sleep(1)
    assert (proxied.read("free"), proxied.read("taken"), client.call("held", handle=taken)) == ("mine", "theirs", False)
    client.call("close", handle=free)
    assert proxied.read("free") is None


@pytest.mark.parametrize("op", ["lock", "register"])
def test_a_newer_value_is_left_alone(shared, connect, key, op):
    client = connect(shared.url)
    handle = client.open(op, key=key, value="same", ttl=2 * SLACK)
    client.call("put", key=key, value="same")
    poll("the loss is reported", lambda: not client.call("held", handle=handle), WAIT_MAX)
    assert client.outcome("close", handle=handle) == ("lost" if op == "lock" else "ok")
    assert shared.read(key) == "same" and '"ttl_ms"' not in shared.cli("-o", "json", "get", key).stdout.replace(
        '"ttl_ms":null', ""
    )


def test_a_lock_also_excludes_the_same_client(shared, connect, key):
    client, critical_section = connect(shared.url), threading.Lock()

    def hold(_):
        handle = client.open("lock", key=key, value="same", ttl=LONG)
        assert critical_section.acquire(blocking=False)
        time.sleep(0.005)
        critical_section.release()
        client.call("close", handle=handle)

    with ThreadPoolExecutor(50) as threads:
        list(threads.map(hold, range(50)))


def test_all_libraries_and_the_tool_take_turns(shared, start_driver, key, tmp_path):
    # Only one can create this directory. The file lists the holders.
    critical_section, log = tmp_path / "held", tmp_path / "log"
    log.touch()
    contenders, turns = [*ALL_DRIVERS, "tool"], 10

    def hold_with_tool():
        shared.cli(
            "lock",
            key,
            "--ttl",
            f"{LONG}s",
            "--",
            "sh",
            "-ec",
            'mkdir "$0"; echo tool >> "$1"; rmdir "$0"',
            critical_section,
            log,
        )

    def hold_with(library, client):
        handle = client.open("lock", key=key, ttl=LONG)
        critical_section.mkdir()
        with log.open("a") as holders:
            print(library, file=holders)
        time.sleep(0.02)
        critical_section.rmdir()
        client.call("close", handle=handle)

    def contend(name):
        hold = hold_with_tool if name == "tool" else functools.partial(hold_with, name, start_driver(name, shared.url))
        # Nobody stops before all have had their turns, so a contender that is always overtaken fails the test.
        deadline = time.monotonic() + WAIT_MAX
        while min(map(log.read_text().split().count, contenders)) < turns:
            assert time.monotonic() < deadline, log.read_text().split()
            hold()

    with ThreadPoolExecutor(len(contenders)) as threads:
        list(threads.map(contend, contenders))
