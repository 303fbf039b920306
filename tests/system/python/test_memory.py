"""Runs nodes under load in cgroups with 512 MiB of memory each. The kernel must not kill any of them."""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Callable

import pytest

from harness import Cluster, binary, memory_mib, poll, run

LIMIT_MIB = 512

# The default `memory` is half of the limit. The anonymous memory of a node may exceed it by 15 %.
PEAK_MIB_MAX = LIMIT_MIB / 2 * 1.15

# Each workload runs for this long. The first three together store more data than fits into the memory of a node.
SECONDS = 15
LOADS = {
    "puts of 4 KiB": ["put", "--clients", "128", "--value-size", "4k", "--keys", "50000", "--keep"],
    "batches": ["batch", "--clients", "64", "--keys", "500000", "--keep"],
    "large values": ["put", "--clients", "32", "--value-size", "512k", "--keys", "200", "--keep"],
    "puts and gets": ["mixed", "--clients", "256", "--keys", "20000"],
    "scans": ["scan", "--clients", "16", "--keys", "20000"],
}


@pytest.fixture
def program(as_root):
    """Create a script that runs the server in a new cgroup with limited memory, and return its path."""
    server, limit = shlex.quote(str(binary("rushkv"))), LIMIT_MIB << 20
    lines = pathlib.Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines()
    fields = [line.split(":", 2) for line in lines]
    own = next((path for _, controllers, path in fields if "memory" in controllers.split(",")), None)
    with contextlib.ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="rushkv-memory-", dir="/var/tmp"))
        if own is None:
            # Version 2 of cgroups: only systemd may create them.
            start = f'exec systemd-run --quiet --scope -p MemoryMax={limit} -p MemorySwapMax=0 {server} "$@"'
        else:
            # Version 1: create them below the cgroup of this process, so that its own limits still apply.
            groups = pathlib.Path(f"/sys/fs/cgroup/memory{own}", f"rushkv-memory-{os.getpid()}")
            groups.mkdir()
            stack.callback(remove, groups)
            start = (
                f"cd {shlex.quote(str(groups))}\nmkdir $$\necho {limit} > $$/memory.limit_in_bytes\n"
                f'echo $$ > $$/cgroup.procs\ncd - > /dev/null\nexec {server} "$@"'
            )
        script = pathlib.Path(scratch, "rushkv")
        script.write_text(f"#!/bin/sh\nset -e\n{start}\n", encoding="utf-8")
        script.chmod(0o755)
        yield script


def remove(groups):
    """Remove the cgroups. A cgroup can only be removed after its last process has ended completely."""

    def removed():
        for group in [*(path for path in groups.iterdir() if path.is_dir()), groups]:
            try:
                group.rmdir()
            except OSError:
                return False
        return True

    poll("the cgroups are removed", removed, 30)


def load(nodes, name, words):
    """Run a workload. Check that no call was rejected, and that all nodes are ready and have not restarted."""
    servers = ",".join(node.address for node in nodes)
    argv = [binary("rushkv-cli"), "--server", servers, "-o", "json", "bench", *words]
    done = run([*argv, "--duration", f"{SECONDS}s", "--prefix", f"{name}/"], timeout=SECONDS + 240)
    for node in nodes:
        code = node.process.poll()
        assert code is None, f"a node ended with {code}:\n{node.log()}"
        node.await_ready()
    errors = json.loads(done.stdout)["errors"]
    print(
        f"resident / highest, MiB: {', '.join('%d / %d' % memory_mib(node.process) for node in nodes)}; errors: {errors}"
    )
    # On a busy machine, a group can elect another leader while writes are in flight. The client retries all other calls
    # until their deadlines, so any other error means that the nodes have too little memory for this load.
    assert not set(errors) - {"OUTCOME_UNKNOWN"}, f"calls failed: {errors}"


def test_a_node_uses_half_of_the_limit_of_its_cgroup_by_default(program):
    printed = run([program, "-id=test", "--print-config"]).stdout
    line = next(line for line in printed.splitlines() if line.startswith("memory = "))
    assert f"resolves to {LIMIT_MIB // 2}MiB" in line


def test_three_nodes_serve_each_load(subtests, program):
    with Cluster(3, "cluster.partitions=4", program=program) as cluster:
        for name, words in LOADS.items():
            with subtests.test(name):
                load(cluster.nodes, name, words)
        with subtests.test("two nodes keep serving while the third one is down"):
            cluster.nodes[2].kill()
            time.sleep(3)
            load(cluster.nodes[:2], "failure", ["put", "--clients", "256"])


def check_peak(cluster: Cluster, name: str, *jobs: Callable[[], object]) -> None:
    """Run the jobs concurrently, and check the highest anonymous memory of the only node in the meantime."""
    status = pathlib.Path(f"/proc/{cluster.nodes[0].process.pid}/status")
    peak = 0
    with concurrent.futures.ThreadPoolExecutor(len(jobs)) as pool:
        running = [pool.submit(job) for job in jobs]
        while concurrent.futures.wait(running, timeout=0.02).not_done:
            found = re.search(r"RssAnon:\s+(\d+) kB", status.read_text(encoding="ascii"))
            assert found, f"the node ended during the {name}:\n{cluster.nodes[0].log()}"
            peak = max(peak, int(found[1]) // 1024)
        for job in running:
            job.result()
    print(f"{name}: {peak} MiB")
    assert peak <= PEAK_MIB_MAX, f"the {name} needed {peak} MiB"


@pytest.mark.parametrize("engine", ["fjall", "sled"])
@pytest.mark.parametrize(("keys", "value_bytes"), [(300_000, 64), (600, 1 << 20)], ids=["small", "large"])
def test_copying_all_data_stays_within_the_setting(
    program: pathlib.Path, tmp_path: pathlib.Path, engine: str, keys: int, value_bytes: int
) -> None:
    source, backup = tmp_path / "keys.jsonl", tmp_path / "backup"
    with source.open("w", encoding="ascii") as file:
        for number in range(keys):
            print(
                json.dumps({"key": f"{number % 8}/{number:08}", "value": os.urandom(value_bytes // 2).hex()}), file=file
            )
    settings = [f"storage.engine={engine}", "cluster.partitions=64"]
    with Cluster(1, *settings, program=program) as cluster:

        def export(prefix: str) -> Callable[[], object]:
            return lambda: cluster.cli(
                "export", "--force", "--prefix", prefix, tmp_path / f"export{prefix}", timeout=600
            )

        check_peak(cluster, "import", lambda: cluster.cli("import", source, timeout=600))
        check_peak(cluster, "export", lambda: cluster.cli("export", tmp_path / "export", timeout=600))
        check_peak(cluster, "scans", *(export(str(digit)) for digit in range(8)))
        check_peak(cluster, "backup", lambda: cluster.ctl("backup", "create", "--no-key", backup))
    with Cluster(1, *settings, program=program) as cluster:
        check_peak(cluster, "restore", lambda: cluster.ctl("restore", "--no-key", backup))


@pytest.mark.parametrize("engine", ["fjall", "sled"])
def test_a_flood_of_the_largest_values_stays_within_the_setting(program: pathlib.Path, engine: str) -> None:
    with Cluster(1, f"storage.engine={engine}", "cluster.partitions=64", program=program) as cluster:
        cli = [str(binary("rushkv-cli")), "--server", cluster.nodes[0].address, "--timeout=60s"]

        def flood(*words: str) -> Callable[[], object]:
            size = ["--clients=256", "--connections=16", "--value-size=1000000", "--keys=200", "--duration=4s"]
            return lambda: run([*cli, "bench", *words, *size, "--prefix=large/"], timeout=300)

        def transactions() -> None:
            gets = [f"--then=get {number}" for number in range(3)]
            for _ in range(5):
                subprocess.run([*cli, "txn", *gets, "--then=incr count"], stdout=subprocess.DEVNULL, check=True)

        check_peak(cluster, "puts", flood("put"))
        check_peak(cluster, "puts and gets", flood("mixed"))
        check_peak(cluster, "batches", flood("batch", "--records=3"))
        for number in range(3):
            run([*cli, "put", str(number), "--value-file=-"], stdin="x" * 1_000_000)
        check_peak(cluster, "transactions", *[transactions] * 48)
        with contextlib.ExitStack() as stack:
            # Nobody reads what these print.
            for _ in range(32):
                watch = stack.enter_context(subprocess.Popen([*cli, "watch", "large/"], stdout=subprocess.PIPE))
                stack.callback(watch.kill)
            check_peak(cluster, "watches", flood("put"))
