"""Over HTTP, each addition is counted once through kills and restarts: with the libraries, and with the guide's loop for curl."""

import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import REPO, WAIT_MAX, poll
from harness.driver import HTTP_DRIVERS

CALLERS = 3
COUNTERS = 8


def script(cluster, commands):
    page = (REPO / "docs/guides/http.md").read_text(encoding="utf-8")
    function = re.search(r"```bash\n(nodes=.*?)```", page, re.DOTALL)[1]
    nodes = " ".join(f"https://{node.address}" for node in cluster.nodes)
    curl = f'curl() {{ command curl --cacert {cluster.ca_file} -H "Authorization: Bearer {cluster.token}" "$@"; }}'
    return ["bash", "-c", "\n".join([curl, function, f"nodes=({nodes})", commands])]


@pytest.mark.parametrize(("kills", "additions"), [(3, 300), pytest.param(20, 10_000, marks=pytest.mark.slow)])
def test_no_addition_is_lost_doubled_or_unknown(cluster, start_driver, kills, additions):
    stopping = threading.Event()
    acknowledged = {name: [] for name in [*HTTP_DRIVERS, "curl"]}

    def keys_of(name):
        """The caller has made an addition when it asks for the next key."""
        while not stopping.is_set():
            yield f"{name}/{len(acknowledged[name]) % COUNTERS}"
            acknowledged[name].append(1)
            # The libraries would otherwise take all of the CPU.
            stopping.wait(0 if name == "curl" else 0.02)

    def add_with(name, client):
        for key in keys_of(name):
            client.call("add", key=key)

    def add_with_curl():
        loop = script(cluster, 'while read -r key; do write "add?key=$key" -X POST || exit; done')
        with subprocess.Popen(loop, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as shell:
            for key in keys_of("curl"):
                print(key, file=shell.stdin, flush=True)
                assert '"value"' in shell.stdout.readline()

    def wait_for_progress():
        goals = {name: len(done) + additions / (kills + len(cluster.nodes)) for name, done in acknowledged.items()}

        def has_progressed():
            assert not [worker.result() for worker in workers if worker.done()]
            return all(len(acknowledged[name]) >= goal for name, goal in goals.items())

        poll("the additions continue", has_progressed, 4 * WAIT_MAX)

    clients = {name: start_driver(name, cluster.url) for name in HTTP_DRIVERS}
    with ThreadPoolExecutor(CALLERS * len(acknowledged)) as threads:
        workers = [threads.submit(add_with, *client) for client in clients.items() for _ in range(CALLERS)]
        workers += [threads.submit(add_with_curl) for _ in range(CALLERS)]
        try:
            for turn in range(kills + len(cluster.nodes)):
                wait_for_progress()
                cluster.wait_for("cluster", "restart-check")
                node = cluster.nodes[turn % len(cluster.nodes)]
                node.kill() if turn < kills else node.stop()
                node.start()
                node.await_ready()
        finally:
            stopping.set()
    for worker in workers:
        worker.result()
    for name, done in acknowledged.items():
        assert sum(int(cluster.read(f"{name}/{number}") or 0) for number in range(COUNTERS)) == len(done) >= additions
