"""Runs the long comparison with etcd, Kubernetes' storage tests, and etcd's robustness checker on the gateway."""

import concurrent.futures
import os
import random
import time

from harness import REPO, Cluster, binary, poll, run
from harness.etcd_gateway import gateway_program

MINUTES = float(os.environ.get("MINUTES", 15))
WITH_GO = REPO / "clients/go/with-go"
# The first run compiles the suites.
COMPILE_SECONDS = 1800


def go_test(*words, seconds):
    variables = {"RUSHKV_ETCD": gateway_program(), "RUSHKV_BIN": str(binary("rushkv").parent)}
    done = run([WITH_GO, "gateways/etcd/test", *words, "-v"], timeout=COMPILE_SECONDS + seconds, env=variables, ok=None)
    print(done.stdout, done.stderr)
    assert done.returncode == 0, "the output has the failure"
    return done.stdout


def test_100_000_requests_get_the_responses_of_etcd():
    go_test("./differential", "-requests=100000", f"-seed={os.environ.get('SEED', 2)}", seconds=3600)


def test_the_storage_tests_of_kubernetes(node):
    variables = {"RUSHKV_ETCD": gateway_program(), "RUSHKV_URL": node.address}
    output = run([WITH_GO, "gateways/etcd/tests/kubernetes/run", "-v"], timeout=2 * COMPILE_SECONDS, env=variables)
    assert output.stdout.count("\n--- PASS") >= 70


def disturb(cluster):
    at = random.randrange(len(cluster.nodes))
    if random.random() < 0.5:
        cluster.nodes[at].kill()
        time.sleep(random.uniform(0, 4))
        cluster.nodes[at].start()
        cluster.nodes[at].await_ready()
    else:
        with cluster.frozen(at):
            time.sleep(random.uniform(0, 4))


def double_partitions(cluster):
    """Split each partition, and so also the one of the running history."""
    count = 2 * cluster.ask("cluster", "info")["partition_count"]
    cluster.ctl("cluster", "set", f"partitions={count}", "--yes")
    poll("the partitions have split", lambda: cluster.ask("cluster", "info")["partition_count"] >= count, 300, 0.5)


def test_the_robustness_checker_accepts_histories_with_faults():
    # The faults must not be over before the histories begin.
    go_test("./robustness", "-run=none", seconds=0)
    seconds = MINUTES * 60
    with Cluster(3, "cluster.partitions=1") as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
        flags = [f"-cluster={cluster.servers}", f"-duration={seconds}s"]
        checker = pool.submit(go_test, "./robustness", *flags, seconds=seconds)
        splits = [time.monotonic() + seconds * part / 6 for part in range(1, 6)]
        faults = 0
        while not concurrent.futures.wait([checker], timeout=random.uniform(2, 10)).done:
            if splits and time.monotonic() > splits[0]:
                splits.pop(0)
                double_partitions(cluster)
            disturb(cluster)
            faults += 1
        output = checker.result()
        checked, skipped = output.count("    --- PASS"), output.count("    --- SKIP")
        print(f"{checked} histories were checked, and {skipped} skipped; the nodes had {faults} faults")
        assert not splits and checked > 4 * skipped
