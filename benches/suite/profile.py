"""Profiles the nodes under load, and prints the CPU time per record of each layer.
See docs/internals/profiles.md.

    RUSTFLAGS="-C force-frame-pointers=yes" CARGO_TARGET_DIR=target/profiled cargo build --release --features jemalloc
    RUSHKV_BIN=target/profiled/release benches/run profile NODES WORK CLIENTS      e.g. 3 put 256

CLIENT=stock measures a generated gRPC client instead of RushKV's own. VALUE_BYTES=4096 writes 20,000 large values
instead of 100,000 values of 128 bytes. Needs `perf` and permission to use it. Stacks are unwound with frame pointers.
The system's C library has none, so its CPU time is attributed to the next visible caller, or is listed separately. All
nodes and the load generator share this machine. The table does not include the load generator.
"""

import collections
import os
import pathlib
import re
import subprocess
import tempfile

from harness import Cluster, run

from .figures import VALUE_BYTES, data_options, last_json, peers_binary, table

HERTZ = 999
SECONDS = 4
DATA = data_options(VALUE_BYTES)

# Each stack belongs to the first layer whose pattern matches any of its frames.
LAYERS = [
    ("apply: the engine", r"fjall|lsm_tree|sled::|quick_cache|storage::(?!wal::)"),
    ("apply: the state machine", r"apply_waiting|kv::machine|StateMachine"),
    ("consensus (openraft)", r"openraft|raft_core|RaftCore"),
    ("proposals and reads of a group", r"propose_all|read_all|raft::"),
    ("messages between nodes", r"rushkv::transport"),
    ("the log", r"rushkv_storage::wal"),
    ("routing", r"rushkv::router|rushkv::replicas"),
    ("request handling", r"rushkv::api|prost::|rushkv_state::kv"),
    ("HTTP/2 and gRPC", r"h2::|hyper|tonic::|http::"),
    ("tasks and timers (tokio)", r"tokio::"),
]
THREADS = [(r"^wal", "the log's thread"), (r"^fjall|^sled", "the engine's own threads")]


def layer(thread, stack):
    for pattern, name in THREADS:
        if re.search(pattern, thread):
            return name
    for name, pattern in LAYERS:
        if any(re.search(pattern, frame) for frame in stack):
            return name
    return "not attributed: allocator, copies, waking threads"


def samples(data, of):
    """Yields the thread name and stack of each sample from the processes `of`, and whether it was taken in the kernel."""
    argv = ["perf", "script", "-i", data, "-F", "comm,pid,ip,sym"]
    text = subprocess.run(argv, capture_output=True, text=True, errors="replace", check=True).stdout
    for block in text.split("\n\n"):
        head, *frames = block.strip().split("\n")
        found = re.match(r"(.+?)\s+(\d+)\s*$", head.strip())
        if found and int(found[2]) in of and frames:
            yield found[1], [frame.strip() for frame in frames], frames[0].strip().startswith("ffff")


def main(words):
    if len(words) != 3:
        return __doc__
    count, work, clients = int(words[0]), words[1], words[2]
    peers = peers_binary()
    with Cluster(count) as cluster, tempfile.TemporaryDirectory() as scratch:
        target = [os.environ.get("CLIENT", "rushkv"), cluster.servers]
        run([peers, "fill", "rushkv", target[1], *DATA], timeout=300)
        load = subprocess.Popen(
            [peers, "run", *target, work, "--clients", clients, "--seconds", str(SECONDS + 2), *DATA],
            stdout=subprocess.PIPE,
            text=True,
        )
        data = str(pathlib.Path(scratch) / "data")
        run(["perf", "record", "-F", HERTZ, "--call-graph", "fp", "-a", "-o", data, "--", "sleep", SECONDS], timeout=60)
        got = last_json(load.communicate()[0])
        layers, kernel = collections.Counter(), collections.Counter()
        for thread, stack, in_kernel in samples(data, {node.process.pid for node in cluster.nodes}):
            name = layer(thread, stack)
            layers[name] += 1
            kernel[name] += in_kernel

    # CPU time per record in microseconds. Each sample represents 1 / HERTZ seconds on one core.
    def micros(samples):
        return f"{samples / HERTZ / (got['per_s'] * SECONDS) * 1e6:.2f}"

    rows = [
        [name, micros(found), micros(kernel[name]), f"{found / sum(layers.values()):.0%}"]
        for name, found in layers.most_common()
    ]
    rows.append(["all", micros(sum(layers.values())), micros(sum(kernel.values())), ""])
    print(f"### {count} node(s), {work}, {clients} clients: {got['per_s']:.0f} records/s\n")
    table(["layer", "us per record, all nodes", "of that, kernel", "share"], rows)
