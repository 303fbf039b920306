"""Compares every panel and every alert with loads and faults whose figures are known. Needs Prometheus and cc.

One cluster goes through all scenes. Each scene states what the panels must show, and which alerts have a true
condition. alerts.test.yml covers the durations of the alerts, and the faults that take too long here.
"""

import contextlib
import http.client
import json
import math
import os
import pathlib
import re
import shutil
import socket
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from harness import REPO, SLACK, Cluster, Node, background, ctl, free_port, poll, run
from monitoring import DASHBOARDS, panels_of

PANELS: dict[str, Any] = {panel["title"]: panel for board in DASHBOARDS.values() for panel in panels_of(board)}
RULES = (REPO / "etc/alerts.yml").read_text(encoding="utf-8")
ALERTS: dict[str, str] = dict(re.findall(r"- alert: RushKV(\w+)\n +expr: \|?(.*?)^ {8}\w", RULES, re.M | re.S))

PARTITIONS = 4
GROUPS = PARTITIONS + 1
# The range of rates, in seconds. Prometheus scrapes twice a second.
WINDOW = 3
# The size of a key and its value.
RECORD = 1000
MIB = 1 << 20
# A transaction with keys in all partitions.
TRANSFER = json.dumps({"then": [{"add": {"key": f"account{number}", "delta": 1}} for number in range(12)]})

Series = tuple[dict[str, str], float]


@dataclass(frozen=True)
class Between:
    low: float
    high: float = math.inf


# None stands for NaN, the result of a quantile or a share without events.
Figure = Between | float | None


def about(value: float, share: float = 0.15) -> Between:
    return Between(value * (1 - share), value * (1 + share))


def matches(value: float, figure: Figure) -> bool:
    if figure is None:
        return math.isnan(value)
    return figure.low <= value <= figure.high if isinstance(figure, Between) else math.isclose(value, figure)


def colour_of(panel: Any, value: float) -> str:
    """Return the colour in which Grafana shows the value of a tile."""
    defaults = panel["fieldConfig"]["defaults"]
    for mapping in defaults.get("mappings", []):
        options = mapping["options"]
        if math.isnan(value) if mapping["type"] == "special" else value >= options["from"]:
            return str(options["result"]["color"])
    steps = defaults["thresholds"]["steps"]
    return str([step["color"] for step in steps if step["value"] is None or value >= step["value"]][-1])


def substitute(expression: str, window: int = WINDOW) -> str:
    return expression.replace("$__rate_interval", f"{window}s").replace("$job", "rushkv").replace("$instance", ".+")


class Board:
    """The dashboards and the alerts, on a real Prometheus. A comparison is repeated until the scene's deadline."""

    def __init__(self, home: pathlib.Path) -> None:
        self.home, self.port = home, free_port()
        self.problems: list[str] = []
        self.compared: set[str] = set()
        self.scene("start")

    def command(self) -> list[str]:
        job = {"job_name": "rushkv", "file_sd_configs": [{"files": [str(self.home / "targets.json")]}]}
        config = self.home / "prometheus.yml"
        config.write_text(json.dumps({"global": {"scrape_interval": "500ms"}, "scrape_configs": [job]}))
        flags = [f"--config.file={config}", f"--storage.tsdb.path={self.home / 'tsdb'}"]
        return ["prometheus", *flags, f"--web.listen-address=127.0.0.1:{self.port}"]

    def scrape(self, nodes: list[Node]) -> None:
        targets = [{"targets": [f"127.0.0.1:{it.metrics_port}"], "labels": {"instance": it.name}} for it in nodes]
        (self.home / "targets.new").write_text(json.dumps(targets))
        (self.home / "targets.new").replace(self.home / "targets.json")

    def query(self, expression: str) -> list[Series]:
        url = f"http://127.0.0.1:{self.port}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        with urllib.request.urlopen(url, timeout=10 * SLACK) as answer:
            return [(it["metric"], float(it["value"][1])) for it in json.load(answer)["data"]["result"]]

    def scene(self, name: str) -> None:
        self.name, self.began = name, time.monotonic()

    def _compare(self, problem: Callable[[], str | None]) -> None:
        while (found := problem()) and time.monotonic() < self.began + 20 * SLACK:
            time.sleep(0.2)
        if found:
            self.problems.append(f"{self.name}: {found}")

    def _panel(
        self, title: str, unit: str, figures: tuple[Figure, ...], values: Callable[[str], list[float]], colour: str = ""
    ) -> None:
        panel = PANELS[title]
        self.compared.add(title)
        assert panel["fieldConfig"]["defaults"]["unit"] == unit, title
        assert (panel["type"] == "stat") == bool(colour), f"{title}: state a colour for tiles, and only for them"

        def problem() -> str | None:
            for target, figure in zip(panel["targets"], figures, strict=True):
                shown = values(target["expr"])
                if not shown or not all(matches(value, figure) for value in shown):
                    return f"'{title}' shows {shown} for {target['legendFormat']}, not {figure}"
                if colour and colour_of(panel, shown[0]) != colour:
                    return f"'{title}' is {colour_of(panel, shown[0])} at {shown[0]}, not {colour}"
            return None

        self._compare(problem)

    def _values(self, expression: str, labels: dict[str, str], window: int = WINDOW) -> list[float]:
        found = self.query(substitute(expression, window))
        return [value for has, value in found if labels.items() <= has.items()]

    def tile(self, title: str, unit: str, figure: Figure, colour: str = "text") -> None:
        self._panel(title, unit, (figure,), lambda query: self._values(query, {}), colour)

    def each(self, title: str, unit: str, *figures: Figure, **labels: str) -> None:
        """Compare each line that has the labels. There is one figure for each query of the panel."""
        self._panel(title, unit, figures, lambda query: self._values(query, labels))

    def total(self, title: str, unit: str, *figures: Figure, **labels: str) -> None:
        """Compare the sum of the lines that have the labels."""
        self._panel(title, unit, figures, lambda query: [sum(it)] if (it := self._values(query, labels)) else [])

    def so_far(self, title: str, unit: str, seconds: int, *figures: Figure, **labels: str) -> None:
        """Compare the events since the start of the scene with a panel that shows them per so many seconds."""

        def events(query: str) -> list[float]:
            window = math.ceil(time.monotonic() - self.began) + 1
            return [sum(self._values(query, labels, window)) * window / seconds]

        self._panel(title, unit, figures, events)

    def alerts(self, *expected: str) -> None:
        """Check that exactly these alerts have a true condition, with ranges of seconds instead of minutes."""

        def holds(expression: str) -> bool:
            return bool(self.query(re.sub(r"(?<=\[)\d+m(?=\])|(?<=offset )\d+m", f"{WINDOW}s", expression)))

        def problem() -> str | None:
            # Other programs use the disk too, so its trend is unknown.
            found = {name for name, expression in ALERTS.items() if name != "DiskFillingUp" and holds(expression)}
            return None if found == set(expected) else f"the alerts are {sorted(found)}, not {sorted(expected)}"

        self._compare(problem)


def call(node: Node, method: str, path: str, body: str | None = None, status: int | None = 200) -> None:
    with contextlib.closing(http.client.HTTPConnection(node.address, timeout=30)) as connection:
        connection.request(method, f"/v1/{path}", body)
        answer = connection.getresponse()
        text = answer.read()
        assert status is None or answer.status == status, f"{method} {path}: {answer.status} {text!r}"


def put(node: Node, key: str, options: str = "", size: int = RECORD, status: int | None = 200) -> None:
    call(node, "PUT", f"kv/{key}{options}", "v" * (size - len(key)), status)


def admin(cluster: Cluster, *words: object) -> Any:
    """Run rushkvctl on the first node, which is never stopped or removed, and return its result if that is one object."""
    lines = ctl("-s", cluster.nodes[0].socket, "-o", "json", *words, timeout=120 * SLACK).stdout
    with contextlib.suppress(json.JSONDecodeError):
        return json.loads(lines)


@contextlib.contextmanager
def load(*loads: tuple[int, Callable[[int], object]]) -> Iterator[None]:
    """Call each function so many times per second during the block, with the number of the call."""
    stop = threading.Event()

    def repeat(rate: int, step: Callable[[int], object]) -> None:
        began = time.monotonic()
        for number in range(rate * 120 * SLACK):
            if stop.wait(began + number / rate - time.monotonic()):
                return
            step(number)

    with ThreadPoolExecutor(len(loads)) as pool:
        running = [pool.submit(repeat, *it) for it in loads]
        try:
            # Until then, a rate could pass its figure on the way to a wrong one.
            time.sleep(WINDOW + 0.5)
            yield
        finally:
            stop.set()
        for it in running:
            it.result()


def of_process(node: Node, name: str) -> pathlib.Path:
    assert node.process
    return pathlib.Path(f"/proc/{node.process.pid}/{name}")


def cpu_seconds(node: Node) -> float:
    fields = of_process(node, "stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def size_of(directory: pathlib.Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def idle(board: Board, cluster: Cluster, started: float) -> None:
    first = cluster.nodes[0]
    board.scene("idle")
    board.tile("Nodes up", "short", 3)
    board.tile("Nodes down", "short", 0, "green")
    board.tile("Version", "short", 3)
    board.tile("Members", "short", 3)
    board.tile("Nodes without a metadata leader", "short", 0, "green")
    board.tile("Partitions without a leader", "short", 0, "green")
    board.tile("Silent replicas", "short", 0, "green")
    board.tile("Maximum lag", "short", 0, "green")
    board.tile("Requests per second", "reqps", 0)
    board.tile("Error rate", "percentunit", None)
    board.tile("p99 latency", "s", None)
    board.tile("Age of the newest backup", "s", Between(1e9), "red")
    age = time.time() - started
    board.tile("Shortest uptime", "dtdurations", Between(age - 3, age + 3))
    epoch = cluster.ask("cluster", "info")["epoch"]
    board.tile("Epoch", "none", epoch)
    board.each("Epoch by node", "none", epoch)
    board.each("Members by node", "short", 3)
    board.each("Metadata leader known", "short", 1)
    board.total("Leaders by node", "short", PARTITIONS)
    board.total("Leaders and replicas", "short", PARTITIONS, 3 * PARTITIONS)
    board.each("Connections by peer", "short", 2)
    # Each group has two followers, and a heartbeat every 150 ms.
    board.total("Heartbeats and votes", "ops", about(2 * GROUPS / 0.15), 0)
    board.each("Bytes sent", "Bps", about(2 * 10_000, 0.3), **{"class": "probe"})
    # Each peer has one stream for each of the four classes of messages.
    board.each("Requests in flight", "short", Between(8, 9))
    board.each("Connections", "short", Between(8, 12))
    board.each("fsyncs", "ops", 0)
    board.each("Segments", "short", 1, 0)
    board.each("Purged log index", "none", 0)
    board.each("Send queue length", "short", 0)
    board.each("Dropped messages", "ops", 0)
    board.each("Rejected handshakes", "ops", 0)
    board.each("Time spent in checkpoints", "percentunit", 0)
    disk = shutil.disk_usage(first.data)
    board.each("Free disk space", "percentunit", about(disk.free / disk.total, 0.05))
    files = len(list(of_process(first, "fd").iterdir()))
    limit = int(re.findall(r"Max open files +(\d+)", of_process(first, "limits").read_text())[0])
    resident = int(of_process(first, "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    board.each("File descriptors", "short", about(files), instance=first.name)
    board.each("File descriptor usage", "percentunit", about(files / limit), instance=first.name)
    board.each("Memory", "bytes", about(resident), instance=first.name)
    board.alerts()


def stored(board: Board, cluster: Cluster) -> None:
    """Store 100 keys, and 20 that expire. They fill half a quota."""
    first = cluster.nodes[0]
    board.scene("stored")
    admin(cluster, "quota", "set", "k*", f"{200 * RECORD}B")
    for number in range(100):
        put(first, f"k{number}")
    for number in range(20):
        put(first, f"brief{number}", "?ttl=2s")
    board.each("Keys", "short", 120)
    board.each("Keys", "short", 100)
    board.each("Data size", "bytes", 100 * RECORD, Between(100 * RECORD, 2 * MIB))
    board.each("Storage engine memory", "bytes", Between(100 * RECORD, 2 * MIB))
    board.each("Log size", "bytes", size_of(first.data / "wal"), about(120 * RECORD, 0.3), instance=first.name)
    board.each("Usage of quotas", "percentunit", 0.5, prefix="k*")
    board.alerts("BackupOverdue")
    before = time.time()
    admin(cluster, "backup", "create", board.home / "backup")
    board.tile("Age of the newest backup", "s", Between(0, time.time() - before + 5))
    board.alerts()


def reads_and_writes(board: Board, cluster: Cluster) -> None:
    """Send 20 puts and 40 gets per second, evenly to all nodes, while the first node serves two watches."""
    nodes, first = cluster.nodes, cluster.nodes[0]
    board.scene("reads and writes")
    watch = first.cli_argv("watch", "k")
    cpu = cpu_seconds(first)
    with (
        background(*watch),
        background(*watch),
        load(
            (20, lambda at: put(nodes[at % 3], f"k{at // 3 % 100}")),
            (40, lambda at: call(nodes[at % 3], "GET", f"kv/k{at // 3 % 100}")),
        ),
    ):
        cores = (cpu_seconds(first) - cpu) / (time.monotonic() - board.began)
        board.each("CPU", "cores", about(cores, 0.5), instance=first.name)
        board.tile("Requests per second", "reqps", about(60))
        board.tile("Error rate", "percentunit", 0, "green")
        board.total("Requests by method", "reqps", about(20), method="Put")
        board.total("Requests by method", "reqps", about(60))
        board.total("Calls by user", "reqps", about(60), user="anonymous")
        board.total("Bytes from users", "Bps", about(20 * RECORD))
        board.total("Bytes to users", "Bps", about((40 + 2 * 20) * RECORD))
        board.total("Watchers", "short", 2)
        board.total("Watch events", "ops", about(2 * 20))
        board.each("Watch resets", "ops", 0)
        board.total("Reads and writes by location", "ops", about(20), target="local")
        board.total("Reads and writes by location", "ops", about(40), target="forwarded")
        board.total("Forwarded share", "percentunit", about(3 * 2 / 3))
        board.each("Rejected forwarded requests", "ops", 0)
        board.total("Replicated entries", "ops", about(2 * 20), about(2 * 20))
        # A follower receives each entry, and then its commit.
        board.total("Append messages", "ops", about(4 * 20), about(4 * 20))
        board.total("Messages sent", "ops", about(4 * 20), **{"class": "append"})
        board.each("Messages per frame", "short", Between(1, 1.2), **{"class": "append"})
        for title in ("Bytes sent", "Bytes received"):
            board.total(title, "Bps", Between(2 * 20 * RECORD, 2.8 * 20 * RECORD), **{"class": "append"})
        board.each("Log conflicts and rejected messages", "ops", 0, 0)
        board.each("fsyncs", "ops", about(20))
        board.each("Records per fsync", "short", Between(1, 1.2))
        board.each("Batching", "short", Between(1, 1.2), Between(1, 1.2))
        board.each("Log write throughput", "Bps", Between(20 * RECORD, 1.4 * 20 * RECORD), 0)
        board.alerts()


def transactions_and_mistakes(board: Board, cluster: Cluster) -> None:
    """Send transactions, puts beyond a quota, and bytes that are not HTTP. None is a failure of the cluster."""
    first = cluster.nodes[0]
    board.scene("transactions and mistakes")
    admin(cluster, "quota", "set", "k*", f"{50 * RECORD}B")
    admin(cluster, "user", "add", "app", "--allow=monitor", "--expires-in=1d")
    board.each("Usage of quotas", "percentunit", 2, prefix="k*")
    unmet = {"conditions": [{"key": "missing", "value": "1"}], "then": [{"delete": {"key": "missing"}}]}

    def garbage(_: int) -> None:
        with socket.create_connection(("127.0.0.1", first.port), timeout=5) as connection:
            connection.sendall(b"\0")

    with load(
        (10, lambda _: call(first, "POST", "txn", TRANSFER)),
        (6, lambda _: call(first, "POST", "txn", json.dumps(unmet))),
        (8, lambda at: put(first, f"k-new{at}", status=None)),
        (12, garbage),
    ):
        board.each("Transactions", "reqps", about(10), result="succeeded")
        board.each("Transactions", "reqps", about(6), result="condition_failed")
        board.each("Transactions", "reqps", 0, result="error")
        board.each("Attempts across partitions", "reqps", about(10), 0)
        board.tile("Requests per second", "reqps", about(24))
        board.tile("Error rate", "percentunit", 0, "green")
        board.each("Errors by status", "reqps", 0)
        board.total("Errors by user", "reqps", about(8))
        board.total("Rejected connections", "ops", about(12))
        board.alerts("QuotaAlmostFull", "TokenExpiring")
    board.each("Unfinished transactions", "short", 0, 0)
    board.each("Oldest lock of a transaction", "s", 0)


@contextlib.contextmanager
def slow_fsyncs(cluster: Cluster, milliseconds: int) -> Iterator[None]:
    for node in cluster.nodes:
        (node.home / "fsyncs").write_text(str(milliseconds))
    try:
        yield
    finally:
        for node in cluster.nodes:
            (node.home / "fsyncs").unlink()


def slow_disks(board: Board, cluster: Cluster) -> None:
    """Send two puts per second to disks whose fsyncs take 120 ms. A quantile is only as exact as its bucket."""
    first = cluster.nodes[0]
    board.scene("slow disks")
    write = Between(0.1, 0.5)
    with slow_fsyncs(cluster, 120), load((2, lambda _: put(first, "slow"))):
        board.each("fsync latency", "s", Between(0.1024, 0.2048), Between(0.1024, 0.2048))
        board.tile("p99 latency", "s", write)
        board.each("p99 latency by method", "s", write, method="Put")
        board.each("Latency by node, p50 and p99", "s", write, write, instance=first.name)
        leader = cluster.ask("partition", "show", "slow")["leader"]
        board.each("Write latency", "s", write, write, instance=leader)
        board.each("Apply latency", "s", Between(0, 0.05), Between(0, 0.05))
        board.total("Slow calls by user", "reqps", about(2, 0.25))
        board.alerts("SlowFsync", "QuotaAlmostFull", "TokenExpiring")

    board.scene("slow transaction")
    with ThreadPoolExecutor(1) as pool, slow_fsyncs(cluster, 800):
        pool.submit(call, first, "POST", "txn", TRANSFER)
        board.each("Unfinished transactions", "short", PARTITIONS - 1, Between(0, 1))
        board.total("Oldest lock of a transaction", "s", Between(1, 9))


def moves(board: Board, cluster: Cluster) -> None:
    """Add a node, which gets 3 of the 12 replicas. Then remove it, and leave it running."""
    board.scene("paused moves")
    admin(cluster, "moves", "pause")
    fourth = cluster.add_node()
    board.scrape(cluster.nodes)
    board.tile("Nodes up", "short", 4)
    board.tile("Members", "short", 4)
    board.each("Moving partitions", "short", 0, 3)
    board.each("Data left to copy", "bytes", about(3 / 4 * 101 * RECORD, 0.25))
    board.each("Copy rate limit", "Bps", Between(MIB))
    board.alerts("QuotaAlmostFull", "TokenExpiring")

    board.scene("finished moves")
    admin(cluster, "moves", "resume")
    board.each("Leaders and replicas", "short", Between(0, 2), 3)
    board.each("Moving partitions", "short", 0, 0)
    board.each("Data left to copy", "bytes", 0)
    board.total("Keys", "short", 3 * 113)
    # The logs are still complete, so the replicas move without snapshots.
    board.so_far("Snapshots", "short", 60, 0, 0, 0)
    board.so_far("Snapshot throughput", "Bps", 1, 0, 0)

    board.scene("removed node")
    admin(cluster, "cluster", "leave", fourth.name, "--yes", "--wait")
    board.tile("Nodes without a metadata leader", "short", 1, "red")
    admin(cluster, "quota", "set", "k*", f"{200 * RECORD}B")
    admin(cluster, "user", "remove", "app")
    board.tile("Members", "short", 3)
    board.tile("Nodes down", "short", 0, "green")
    board.each("Usage of quotas", "percentunit", 0.5, prefix="k*")
    board.alerts("EpochBehind")
    board.scrape(cluster.nodes[:3])


def outages(board: Board, cluster: Cluster) -> None:
    """Kill a node and start it again with a large disk reserve. Then kill two, and drop their targets as Kubernetes does."""
    first, second, third = cluster.nodes[:3]
    led = sum(partition["leader"] == third.name for partition in admin(cluster, "partition", "list"))
    board.scene("one node down")
    third.kill()
    board.tile("Nodes up", "short", 2)
    board.tile("Nodes down", "short", 1, "red")
    board.tile("Members", "short", 3)
    board.tile("Silent replicas", "short", GROUPS, "orange")
    board.total("Silent replicas by leader", "short", GROUPS)
    board.tile("Partitions without a leader", "short", 0, "green")
    board.total("Leaders by node", "short", PARTITIONS)
    # The node may also have led the metadata group.
    board.so_far("Elections won", "short", 60, Between(0.7 * led, 1.3 * (led + 1)))
    board.each("Connections by peer", "short", 0, peer="3")
    board.total("Dropped messages", "ops", Between(1), peer="3")
    for _ in range(1100):
        put(first, "slow", size=10)
    # A new leader also counts the entries from before its election.
    lag = Between(1100, 1500)
    board.tile("Maximum lag", "short", lag, "orange")
    board.each("Replication lag", "short", lag, instance=admin(cluster, "partition", "show", "slow")["leader"])
    board.alerts("NodeDown", "PartitionsDegraded")

    board.scene("restarted node")
    third.settings.append(f"storage.disk_reserve={int(0.6 * shutil.disk_usage(third.data).free)}B")
    third.start()
    third.await_ready()
    board.tile("Nodes down", "short", 0, "green")
    board.tile("Shortest uptime", "dtdurations", Between(0, time.monotonic() - board.began + 3))
    board.tile("Maximum lag", "short", 0, "green")
    board.so_far("New connections", "short", 60, about(2 * 4, 0.3), peer="3")
    board.alerts("DiskLow")

    board.scene("two nodes down")
    second.kill()
    third.kill()
    board.scrape([first])
    with load((4, lambda _: call(first, "GET", "kv/k1?timeout=100ms", status=None))):
        board.tile("Nodes without a metadata leader", "short", 1, "red")
        board.tile("Partitions without a leader", "short", PARTITIONS, "red")
        board.each("Partitions without a leader by node", "short", PARTITIONS)
        board.tile("Error rate", "percentunit", about(1, 0.05), "red")
        board.total("Errors by status", "reqps", about(4, 0.2))
        poll("the targets are dropped", lambda: len(board.query("up")) == 1, 30 * SLACK)
        board.tile("Nodes down", "short", 2, "red")
        board.tile("Members", "short", 3)
        # Whether the node still reports on followers depends on what it led.
        optional = {"FollowersSilent": "raft_followers_silent", "PartitionsDegraded": "node_partitions_degraded"}
        also = [name for name, metric in optional.items() if board.query(f"rushkv_{metric} > 0")]
        board.alerts("Group0WithoutLeader", "HighErrorRate", "MemberMissing", "PeerDisconnected", *also)


def unit_tests_use_real_series(board: Board) -> None:
    """Check that the server exports each series of alerts.test.yml, apart from the names that the tests choose."""
    text = (REPO / "tests/system/python/alerts.test.yml").read_text(encoding="utf-8")
    selectors = set()
    for name, labels in re.findall(r"series: '(\w+)\{(.*?)\}'", text):
        chosen = re.sub(r'\b(job|instance|cluster_id|prefix|user)="[^"]*"', r'\1=~".+"', labels)
        selectors.add(f"{name}{{{chosen}}}")
    board.problems += [f"no series {it}" for it in sorted(selectors) if not board.query(f"last_over_time({it}[1h])")]


def test_panels_and_alerts_show_known_figures(scratch: pathlib.Path) -> None:
    library = scratch / "slow_calls.so"
    run(["cc", "-shared", "-fPIC", REPO / "tests/harness/slow_calls.c", "-o", library])

    def prefix(node: Node) -> list[str]:
        return ["env", f"LD_PRELOAD={library}", f"SLOW_CALLS={node.home}"]

    board, started = Board(scratch), time.time()
    with Cluster(3, f"cluster.partitions={PARTITIONS}", prefix=prefix) as cluster:
        board.scrape(cluster.nodes)
        with background(*board.command()) as prometheus:
            prometheus.says("Server is ready")
            try:
                idle(board, cluster, started)
                for scene in (stored, reads_and_writes, transactions_and_mistakes, slow_disks, moves, outages):
                    scene(board, cluster)
                unit_tests_use_real_series(board)
            finally:
                print(*board.problems, sep="\n")
    assert not board.problems
    assert len(ALERTS) == RULES.count("- alert: ")
    assert len(PANELS) == sum(len(panels_of(it)) for it in DASHBOARDS.values()), "two panels have the same title"
    assert not PANELS.keys() - board.compared, "state the figures of these panels in a scene"


def test_a_disconnected_node_does_not_report_served_partitions_as_leaderless(scratch: pathlib.Path) -> None:
    series = [
        {"series": f'rushkv_{name}{{job="rushkv", instance="{node}"}}', "values": str(value)}
        for node, has_leader, leaderless in (("kv1", 1, 0), ("kv2", 1, 0), ("kv3", 0, PARTITIONS))
        for name, value in (("cluster_has_leader", has_leader), ("node_partitions_without_leader", leaderless))
    ]
    query = substitute(PANELS["Partitions without a leader"]["targets"][0]["expr"])
    check = {"expr": query, "eval_time": "0m", "exp_samples": [{"labels": "{}", "value": 0}]}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    (scratch / "test.yml").write_text(json.dumps({"tests": [test]}))
    run(["promtool", "test", "rules", scratch / "test.yml"])
