"""Flips one bit in each kind of file of a stopped node, starts the node, and prints what happens.

    make build MODE=release && benches/run bit-flips fjall sled    # FLIPS=3 for each kind, SEED=1, NODES=1,3

Fails if a read returns a wrong value, if a refused start changes a file, or if `rushkv salvage` omits a record silently.
"""

import collections
import contextlib
import hashlib
import json
import os
import random
import re
import shutil

from harness import Cluster, Failed, binary, poll, run

from .figures import progress, table

FLIPS, SEED = int(os.environ.get("FLIPS", "3")), int(os.environ.get("SEED", "1"))
NODES = [int(count) for count in os.environ.get("NODES", "1,3").split(",")]

# The paths in the data directory. Numbered keyspaces from 2 on hold the replicas.
OURS = {
    "`VERSION`": "VERSION",
    "`IDENTITY`": "IDENTITY",
    "`checkpoint`": "checkpoint",
    "`committed`": "committed",
    "write-ahead log": r"wal/.*\.wal",
    "`checkpoint.rushkv`": "engine/checkpoint.rushkv",
}
KINDS = {
    "fjall": OURS
    | {
        "journal": r"engine/\d+\.jnl",
        "table": r"engine/keyspaces/[3-9]/tables/\d+",
        "blob file": r"engine/keyspaces/\d+/blobs/\d+",
        "list of tables": r"engine/keyspaces/\d+/v\d+",
        "`current`": r"engine/keyspaces/\d+/current",
        "`version`": "engine/version",
    },
    "sled": OURS
    | {"`db`": "engine/db", "`values`": "engine/values", "snapshot": r"engine/snap\..*", "`conf`": "engine/conf"},
}


def make_records():
    """Returns small records, large ones for fjall's blob files, and a few huge ones for sled's file of values."""
    generator = random.Random(0)
    sizes = [200_000 if number % 1000 == 0 else 2000 if number % 2 else 100 for number in range(10_000)]
    return {f"key-{number:05}": generator.randbytes(size // 2).hex() for number, size in enumerate(sizes)}


RECORDS = make_records()


def parse_records(lines):
    """Returns the keys of JSON lines, after checking their values."""
    records = [json.loads(line) for line in lines.splitlines()]
    wrong = [record["key"] for record in records if RECORDS.get(record["key"]) != record["value"]]
    assert not wrong, f"wrong values: {wrong[:10]}"
    return {record["key"] for record in records}


@contextlib.contextmanager
def running(cluster):
    """Starts the stopped nodes, and yields the first one, whose bits are flipped."""
    with contextlib.ExitStack() as stack:
        for node in cluster.nodes:
            stack.callback(node.stop)
            if not node.is_running():
                node.start()
        yield cluster.nodes[0]


def fill(cluster):
    """Writes the records with a restart between, because the engines treat differently what they have read at a start. A
    tenth has an older value, too. Then stops the nodes, and saves their data."""
    keys, half = list(RECORDS), len(RECORDS) // 2
    replaced = {key: "old" + RECORDS[key] for key in keys[half::5]}
    for values in ({key: RECORDS[key] for key in keys[:half]} | replaced, {key: RECORDS[key] for key in keys[half:]}):
        path = cluster.scratch / "records.jsonl"
        path.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items()))
        with running(cluster) as first:
            for node in cluster.nodes:
                node.await_ready()
            first.cli("--timeout", "30s", "import", path, timeout=300)
    for node in cluster.nodes:
        shutil.copytree(node.data, node.home / "saved", ignore=shutil.ignore_patterns("*.sock"))


def restore(cluster):
    for node in cluster.nodes:
        shutil.rmtree(node.data)
        run(["cp", "-a", "--sparse=always", node.home / "saved", node.data])


def used_bytes(path):
    return len(path.read_bytes().rstrip(b"\0"))


def flip(data, pattern, generator):
    """Flips a random bit before the zeros at the end of a random file. Returns where, or None if there is no such file."""
    matching = sorted(path for path in data.rglob("*") if re.fullmatch(pattern, str(path.relative_to(data))))
    candidates = [(path, used) for path in matching if (used := used_bytes(path))]
    if not candidates:
        return None
    path, used = generator.choice(candidates)
    at = generator.randrange(used)
    with open(path, "r+b") as file:
        byte = os.pread(file.fileno(), 1, at)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 1 << generator.randrange(8)]), at)
    return f"byte {at} of {path.relative_to(data)}"


def fingerprint(data):
    """Covers the files with records. A start takes the lock, and removes the mark of the clean stop."""
    files = (path for part in ("engine", "wal") for path in (data / part).rglob("*") if path.is_file())
    return {path: hashlib.sha1(path.read_bytes()).digest() for path in files}


def scrub_fails(cluster, node):
    """Makes the node read its own files. In a cluster, other nodes may have answered the scan."""

    def passes():
        return re.search(r"^rushkv_node_scrub_passes_total (\d+)", node.get("/metrics")[1], re.M)[1]

    before = passes()
    cluster.ctl("cluster", "scrub", ok=None)
    poll("the scrub ends", lambda: passes() != before, 120)
    return re.search("quarantined|corrupted", node.log_path.read_text()) is not None


def observe(cluster):
    """Starts the nodes, reads all records, and says what became of the first node."""
    before = fingerprint(cluster.nodes[0].data)
    with running(cluster) as node:

        def has_exited():
            return node.process.poll() is not None

        with contextlib.suppress(Failed):
            poll("the node serves or exits", lambda: has_exited() or node.get("/readyz")[0] == 200, 20)
        if has_exited():
            assert fingerprint(cluster.nodes[0].data) == before, f"the refused start has changed files:\n{node.log()}"
            outcome = "start refused"
        else:
            scan = node.cli("scan", "--stale", "-o", "json", ok=None, timeout=60)
            keys = parse_records(scan.stdout)
            assert scan.returncode != 0 or keys == set(RECORDS), "a scan has skipped records"
            is_reported = cluster.ctl("cluster", "health", ok=None).returncode != 0
            assert scan.returncode == 0 or is_reported or len(cluster.nodes) > 1, "health does not show the failed read"
            is_found = scan.returncode != 0 or (len(cluster.nodes) > 1 and scrub_fails(cluster, node))
            outcome = "a read fails" if is_found else "no effect"
        if len(cluster.nodes) == 1:
            return outcome

        if outcome == "a read fails":
            poll("the replica is replaced", lambda: "replica quarantined" in node.log_path.read_text(), 60)
            poll("the cluster is healthy", lambda: cluster.ctl("cluster", "health", ok=None).returncode == 0, 120)
            outcome = "replica replaced"
        cluster.nodes[-1].await_ready()
        assert parse_records(cluster.nodes[-1].cli("scan", "-o", "json", timeout=60).stdout) == set(RECORDS)
        return outcome


def count_lost(cluster):
    """Returns the number of records that a salvage can't save."""
    salvage = run([binary("rushkv"), "salvage", cluster.nodes[0].data], ok=None, timeout=300)
    lost = len(RECORDS) - len(parse_records(salvage.stdout))
    assert salvage.returncode == 3 or (salvage.returncode, lost) == (0, 0), f"{lost} are lost: {salvage.stderr}"
    return lost


def measure(engine, count):
    """Returns the outcomes for each kind of file, and the most records that a salvage has lost."""
    generator = random.Random(SEED)
    outcomes, lost = collections.defaultdict(collections.Counter), collections.Counter()
    with Cluster(count, f"storage.engine={engine}", "memory=128MiB", "cluster.partitions=2") as cluster:
        fill(cluster)
        for kind, pattern in KINDS[engine].items():
            for _ in range(FLIPS):
                restore(cluster)
                where = flip(cluster.nodes[0].data, pattern, generator)
                assert where, f"{engine} has no {kind}"
                progress(f"{engine}, {count} node(s): {where}")
                outcome = observe(cluster)
                outcomes[kind][outcome] += 1
                lost_now = count_lost(cluster) if count == 1 else 0
                lost[kind] = max(lost[kind], lost_now)
                progress(f"    {outcome}, {lost_now} lost")
    return outcomes, lost


def rows(engine):
    results = [measure(engine, count) for count in NODES]
    for kind in KINDS[engine]:
        cells = [
            ", ".join(f"{outcome} ({times})" for outcome, times in outcomes[kind].most_common())
            for outcomes, _ in results
        ]
        yield [engine, kind, *cells, max(lost[kind] for _, lost in results)]


def main(words):
    if not words or not set(words) <= set(KINDS):
        return __doc__
    head = [
        "engine",
        "file",
        *(f"{count} node(s)" for count in NODES),
        f"most of {len(RECORDS):,} records lost in a salvage",
    ]
    table(head, [row for engine in words for row in rows(engine)])
