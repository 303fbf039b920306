"""Tests examples/job_queue.py."""

import contextlib
import runpy
import threading
from concurrent.futures import ThreadPoolExecutor

from harness import REPO, WAIT_MAX, poll

example = runpy.run_path(REPO / "examples/job_queue.py")


@contextlib.contextmanager
def working(queue, handle):
    stop = threading.Event()
    with ThreadPoolExecutor(4) as threads:
        workers = [threads.submit(queue.work, handle, stop) for _ in range(4)]
        try:
            yield workers
        finally:
            stop.set()


def test_jobs_are_delayed_retried_and_given_up(kv, key):
    queue = example["Queue"](kv, key + "/", attempts_max=3, retry_seconds=0.05)
    runs = []

    def handle(name):
        runs.append(name)
        if name == "broken" or (name == "flaky" and runs.count(name) == 1):
            raise ValueError(name)

    for name in ("good", "flaky", "broken"):
        queue.add(name)
    queue.add("later", delay=3600)
    with working(queue, handle):
        poll("one job is dead, and one waits", lambda: queue.dead_letters() and len(list(kv.scan(key))) == 2, WAIT_MAX)
    assert sorted(runs) == ["broken"] * 3 + ["flaky"] * 2 + ["good"]
    assert queue.dead_letters() == [{"payload": "broken", "attempts": 3, "error": "ValueError('broken')"}]


def test_a_job_that_kills_its_workers_ends_up_dead(kv, key):
    queue = example["Queue"](kv, key + "/", claim_seconds=0.1, attempts_max=2)
    queue.add("poison")

    def die(_):
        raise SystemExit

    with working(queue, die) as workers:
        poll("the job is dead", queue.dead_letters, WAIT_MAX)
    assert [type(worker.exception()) for worker in workers].count(SystemExit) == 2
    assert "died" in queue.dead_letters()[0]["error"]


def test_sixteen_workers_need_at_most_two_claims_per_job(shared, monkeypatch):
    monkeypatch.setenv("RUSHKV_URL", shared.url)
    _, claims = example["measure"](16, 600, 0)
    assert 1 <= claims <= 2
