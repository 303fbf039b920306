"""Measures whether a queue stays fast.
A worker scans for the first job, and deletes it if it still exists.

    make build MODE=release && benches/run queue fjall sled    # JOBS=1000000 ROUNDS=7

One node finishes JOBS jobs, 100 per scan. The worker then takes single jobs, in turns from that node and from a new one.
"""

import contextlib
import http.client
import json
import os
import statistics
import time
import urllib.parse

from harness import single_node

from .figures import progress, table

JOBS, ROUNDS = int(os.environ.get("JOBS", "1000000")), int(os.environ.get("ROUNDS", "7"))
PREFIX = "{queue}/jobs/"
# The number of jobs that are added at once, and taken in one sample.
BACKLOG = 500


class Queue:
    def __init__(self, node):
        self.connection = http.client.HTTPConnection(node.address, timeout=60)
        self.added = 0

    def call(self, method, path, body=None):
        self.connection.request(method, path, body and json.dumps(body).encode())
        response = self.connection.getresponse()
        answer = json.load(response)
        assert response.status == 200, answer
        return answer

    def work(self, per_scan):
        """Adds a backlog, and finishes it. Returns the jobs per second, without the time for adding them."""
        keys = [f"{PREFIX}{self.added + number:010}" for number in range(BACKLOG)]
        self.call("POST", "/v1/txn", {"then": [{"put": {"key": key, "value": "x" * 100}} for key in keys]})
        self.added += BACKLOG
        started = time.monotonic()
        for first in range(0, BACKLOG, per_scan):
            page = self.call("GET", f"/v1/kv?prefix={urllib.parse.quote(PREFIX)}&limit={per_scan}")
            taken = [record["key"] for record in page["records"]]
            assert taken == keys[first : first + per_scan], taken
            deletes = [{"delete": {"key": key}} for key in taken]
            exists = [{"key": taken[0], "exists": True}]
            assert self.call("POST", "/v1/txn", {"conditions": exists, "then": deletes})["succeeded"]
        return BACKLOG / (time.monotonic() - started)


def measure(engine):
    with contextlib.ExitStack() as stack:

        def start():
            return Queue(stack.enter_context(single_node(f"storage.engine={engine}")))

        used = start()
        while used.added < JOBS:
            rate = used.work(per_scan=100)
            if used.added % 100_000 == 0:
                progress(f"{engine}: {used.added:,} jobs finished, {rate:,.0f} per second")
        new = start()
        samples = [(new.work(per_scan=1), used.work(per_scan=1)) for _ in range(ROUNDS)]
    ratios = [last / first for first, last in samples]
    rates = [f"{statistics.median(column):,.0f}" for column in zip(*samples)]
    return [engine, *rates, f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"]


def main(words):
    if not words or not set(words) <= {"fjall", "sled"}:
        return __doc__
    table(["engine", "jobs per second at first", f"after {JOBS:,} jobs", "ratio"], list(map(measure, words)))
