"""How connections and errors have failed in other libraries."""

import random
import time

import pytest

from harness import SLACK
from harness.driver import outcome_of


@pytest.mark.slow
def test_calls_succeed_soon_after_a_long_outage(proxied, connect, key):
    client = connect(proxied.url)
    client.call("put", key=key, value="1")
    with proxied.proxy.outage():
        end = time.monotonic() + 30
        while time.monotonic() < end:
            assert client.outcome("get", key=key, timeout=1) == "unavailable"
    assert client.call("get", key=key, timeout=5) == "1"


@pytest.mark.parametrize("count", [3000, pytest.param(100_000, marks=pytest.mark.slow)])
def test_a_cancelled_call_disturbs_no_other(shared, connect, key, count):
    client = connect(shared.url)
    for number in range(100):
        client.call("put", key=f"{key}/{number}", value=str(number))
    for _ in range(count // 1000):
        cancel = [{"cancel_after": random.uniform(0, 0.05)} if at % 3 == 0 else {} for at in range(1000)]
        gets = [client.start("get", key=f"{key}/{at % 100}", **fields) for at, fields in enumerate(cancel)]
        for at, get in enumerate(gets):
            assert (at % 3 == 0 and outcome_of(get) == "cancelled") or get.result() == str(at % 100)


def test_competing_workers_take_each_job_once(shared, connect, key):
    client, jobs = connect(shared.url), [f"{{{key}}}/jobs/{number}" for number in range(8)]
    for job in jobs:
        client.call("put", key=job, value="")
    takes = [client.start("take", prefix=f"{{{key}}}/jobs/", key=key) for _ in range(len(jobs) + 2)]
    assert sorted(filter(None, (take.result() for take in takes))) == jobs
    assert shared.read(key) == str(len(jobs))


def test_a_timeout_does_not_hide_the_outcome(proxied, connect, key):
    client = connect(proxied.url)
    for _ in range(3):
        client.call("put", key=key, value="old")
    with proxied.proxy.losing_responses():
        assert client.outcome("put", key=key, value="new", timeout=SLACK) == "unknown"
    assert proxied.read(key) == "new"
    with proxied.proxy.outage():
        client.outcome("get", key=key, timeout=0.5)
        assert client.outcome("put", key=key, value="never", timeout=0.5) == "unavailable"


@pytest.mark.parametrize("op", ["put", "lock", "register"])
def test_a_short_time_to_live_never_means_for_ever(shared, connect, key, op):
    client = connect(shared.url)
    for ttl in (0, -1, 0.0009):
        assert client.outcome(op, handle=-1, key=key, value="", ttl=ttl) == "invalid"
    assert shared.read(key) is None
