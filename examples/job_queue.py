"""A job queue with delays, retries and dead letters. Copy it into your program. README.md shows how to run it.

A job is one key, `PREFIX/due/TIME/{ID}`, so a scan finds the jobs that are due. A worker claims one by moving it into the
future. If the worker dies, the job becomes due again. So each job runs at least once, and may run twice.

Times come from the clocks of the workers, which should differ by much less than a claim lasts. The ID in braces is a tag: all keys
of a job are in one partition, which makes a move as fast as a put, while different jobs use all partitions.
"""

import contextlib
import dataclasses
import inspect
import json
import logging
import random
import sys
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import rushkv

# Workers choose at random among this many of the oldest jobs. If they all took the first, all but one would fail.
CHOICES = 256
IDLE_SECONDS = 0.5
# A scan reads all these jobs, so keep large data under keys of its own. This also leaves room for an error.
JOB_BYTES_MAX = 64 * 1024

log = logging.getLogger("job_queue")


@dataclasses.dataclass
class Queue:
    kv: rushkv.Client
    prefix: str
    claim_seconds: float = 60
    """Choose more than your longest job takes. A slower one counts as failed, and another worker runs it again."""
    attempts_max: int = 5
    retry_seconds: float = 1
    """The pause after the first failure. It doubles with each further one."""

    def add(self, payload: Any, delay: float = 0) -> None:
        """Add a job that runs after `delay` seconds. The payload is anything that JSON can store."""
        job = json.dumps({"payload": payload, "attempts": 0})
        if len(job) > JOB_BYTES_MAX:
            raise ValueError(f"the job is {len(job)} bytes; the limit is {JOB_BYTES_MAX}")
        self.kv.put(self._due(delay, "{" + uuid.uuid4().hex + "}"), job)

    def dead_letters(self) -> list[dict[str, Any]]:
        """Return the jobs that have failed too often, each with its `payload` and its last `error`."""
        return [json.loads(record.value) for record in self.kv.scan(f"{self.prefix}dead/")]

    def work(self, handle: Callable[[Any], object], stop: threading.Event) -> None:
        """Pass the payload of each job to `handle`, until `stop` is set. Any number of threads and processes can do this."""
        if inspect.iscoroutinefunction(handle):
            raise TypeError("handle is async, so its jobs would never run; wrap it in asyncio.run")
        while not stop.is_set():
            try:
                due = list(self.kv.scan(start=f"{self.prefix}due/", end=self._due(0, "~"), limit=CHOICES))
                random.shuffle(due)
                for record in due:
                    # If another worker was faster, it has probably taken more of these jobs.
                    if stop.is_set() or not self._run(record, handle):
                        break
                else:
                    if due:
                        continue
                # The fewer jobs there are, the more workers compete for each.
                stop.wait(random.uniform(0, IDLE_SECONDS / (1 + len(due))))
            except (rushkv.Unavailable, rushkv.OutcomeUnknown, rushkv.QuotaExceeded) as error:
                # A job that this worker may have claimed becomes due again.
                log.warning("the queue is unavailable: %s", error)
                stop.wait(IDLE_SECONDS)

    def _run(self, record: rushkv.Record, handle: Callable[[Any], object]) -> bool:
        """Return False if another worker has claimed the job."""
        job = json.loads(record.value)
        tag = record.key.decode().rpartition("/")[2]
        dead = f"{self.prefix}dead/{tag}"
        # An attempt counts from its claim, so a job that kills its workers ends up dead, too.
        if job["attempts"] >= self.attempts_max:
            return self._move(record.key, record.etag, dead, job) is not None
        job = {**job, "attempts": job["attempts"] + 1, "error": "the worker has died, or took too long"}
        claimed = self._due(self.claim_seconds, tag)
        etag = self._move(record.key, record.etag, claimed, job)
        if etag is None:
            return False
        try:
            handle(job["payload"])
        except Exception as error:
            log.exception("job %s has failed in attempt %d of %d", tag, job["attempts"], self.attempts_max)
            retry = self._due(self.retry_seconds * 2 ** (job["attempts"] - 1), tag)
            target = dead if job["attempts"] >= self.attempts_max else retry
            self._move(claimed, etag, target, {**job, "error": repr(error)[:1000]})
        else:
            self.kv.delete(claimed)
        return True

    def _move(self, source: str | bytes, etag: str, target: str, job: dict[str, Any]) -> str | None:
        """Return the new ETag, or None if someone else has moved the job."""
        moved = self.kv.txn(
            when=[rushkv.HasEtag(source, etag)], then=[rushkv.Delete(source), rushkv.Put(target, json.dumps(job))]
        )
        if moved and target.startswith(f"{self.prefix}dead/"):
            log.error("%s is a dead letter: %s", target, job["error"])
        return moved.results[1].etag if moved else None

    def _due(self, delay: float, tag: str) -> str:
        return f"{self.prefix}due/{int((time.time() + delay) * 1000):015}/{tag}"


def measure(workers: int, jobs: int, job_seconds: float) -> tuple[float, float]:
    """Return the jobs per second, and the claims per job."""
    calls = []

    def count(call: rushkv.Call) -> Any:
        calls.append(call.operation)
        return contextlib.nullcontext()

    queue = Queue(rushkv.connect(timeout=60, on_call=count), f"app/queue-{uuid.uuid4().hex[:8]}/")
    with ThreadPoolExecutor(max(workers, 16)) as threads:
        list(threads.map(queue.add, range(jobs)))
        left = set(range(jobs))
        stop = threading.Event()

        def handle(number: int) -> None:
            time.sleep(job_seconds)
            left.discard(number)
            if not left:
                stop.set()

        started = time.monotonic()
        try:
            list(threads.map(lambda _: queue.work(handle, stop), range(workers)))
        finally:
            stop.set()
    return jobs / (time.monotonic() - started), calls.count("txn") / jobs


if __name__ == "__main__":
    if len(sys.argv) > 2 or not all(word.isdigit() for word in sys.argv[1:]):
        sys.exit("usage: job_queue.py [MILLISECONDS_PER_JOB]")
    for count in (1, 4, 16):
        rate, claims = measure(count, 2000, int(sys.argv[1]) / 1000 if sys.argv[1:] else 0)
        print(f"{count:2} workers: {rate:5.0f} jobs per second, {claims:.2f} claims per job")
