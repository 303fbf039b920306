"""Runs a real Prometheus that scrapes a live cluster under load. Every query in every dashboard must return data."""

import itertools
import json
import math
import re
import socket
import subprocess
import time
import urllib.parse
import urllib.request

import pytest

from harness import REPO, Cluster, Failed, ctl, free_port, poll, run
from monitoring import DASHBOARDS, documented, panels_of

NODES = 3

# This test scrapes every second, so that rates are available soon. Like Grafana, it uses a range of several scrapes.
RATE_INTERVAL = "8s"


class Prometheus:
    """Debian's Prometheus on loopback, with the configuration example pointed at `targets`."""

    def __init__(self, scratch, targets):
        example = (REPO / "etc/prometheus.yml").read_text(encoding="utf-8")
        config, changes = re.subn(r"scrape_interval: 15s", "scrape_interval: 1s", example)
        config, more = re.subn(r'"127\.0\.0\.1:9180"', json.dumps(targets)[1:-1], config)
        assert (changes, more) == (1, 1), "this test does not support the current etc/prometheus.yml"
        (scratch / "prometheus.yml").write_text(config, encoding="utf-8")
        self.url = f"http://127.0.0.1:{free_port()}"
        self.log = open(scratch / "log", "w+b")
        self.process = subprocess.Popen(
            [
                "prometheus",
                f"--config.file={scratch / 'prometheus.yml'}",
                f"--storage.tsdb.path={scratch / 'tsdb'}",
                f"--web.listen-address={self.url[7:]}",
            ],
            stdin=subprocess.DEVNULL,
            stdout=self.log,
            stderr=self.log,
            start_new_session=True,
        )

    def ask(self, path, **parameters):
        url = f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=10) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            raise Failed(f"{path} {parameters}: {error.read().decode()}") from None

    def scraped(self):
        """Return whether the last scrape of every node succeeded."""
        if self.process.poll() is not None:
            self.log.seek(0)
            raise Failed(f"prometheus ended:\n{self.log.read()[-3000:].decode()}")
        try:
            result = self.ask("query", query='up{job="rushkv"}')["result"]
        except OSError:
            return False
        return len(result) == NODES and all(sample["value"][1] == "1" for sample in result)

    def stop(self):
        self.process.terminate()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(10)
        self.log.close()


def substitute(text):
    for name, value in (
        ("__rate_interval", RATE_INTERVAL),
        ("__interval", "1s"),
        ("job", "rushkv"),
        ("instance", ".+"),
    ):
        text = text.replace("${" + name + "}", value).replace("$" + name, value)
    return text


def load(nodes, seconds):
    """Make successful and failing calls of every kind on every node for this many seconds."""
    ctl("-s", nodes[0].address, "quota", "set", "bench-*", "1TB")
    ctl("-s", nodes[0].address, "user", "add", "app", "--allow=monitor", "--expires-in=90d")
    benches = [
        subprocess.Popen(
            # Use different prefixes, because the benchmark refuses to run on existing keys.
            [
                *map(
                    str,
                    node.cli_argv(
                        "bench",
                        "mixed",
                        "-c",
                        "3",
                        "-d",
                        f"{seconds}s",
                        "--keys",
                        "500",
                        "--prefix",
                        f"bench-{node.port}/",
                    ),
                )
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for node in nodes
    ]
    try:
        deadline = time.monotonic() + seconds
        keys = itertools.count()
        while time.monotonic() < deadline:
            for node in nodes:
                # A new client does not know the leaders, so two of three calls are forwarded.
                node.cli("put", f"key-{next(keys)}", "value", ok=None)
                node.cli("put", "taken", "value", "--if-match", "0000000000000999", ok=None)
                node.cli("get", "nothing-there", ok=None)
                node.cli("scan", "--limit", "10", ok=None)
                with socket.create_connection(("127.0.0.1", node.port), timeout=5) as garbage:
                    garbage.sendall(b"\0")  # rejected: not HTTP
            time.sleep(0.2)
        reports = [bench.communicate(timeout=60)[0] for bench in benches]
    finally:
        for bench in benches:
            if bench.poll() is None:
                bench.terminate()
                bench.wait(20)
    for bench, report in zip(benches, reports):
        assert bench.returncode == 0, f"rushkv-cli bench ended with {bench.returncode}\n{report[-2000:]}"


def finite(result):
    return [sample for sample in result if not math.isnan(float(sample["value"][1]))]


def queries(subtests, prometheus):
    for name, dashboard in DASHBOARDS.items():
        for variable in dashboard["templating"]["list"]:
            if variable["type"] != "query":
                continue
            with subtests.test(f"{name}: variable {variable['name']} has values"):
                query = variable["query"]["query"] if isinstance(variable["query"], dict) else variable["query"]
                metric, label = re.fullmatch(r"label_values\((.+), (\w+)\)", query).groups()
                values = prometheus.ask(f"label/{label}/values", **{"match[]": substitute(metric)})
                assert values, query
        for panel in panels_of(dashboard):
            with subtests.test(f"{name}: '{panel['title']}' shows data"):
                for target in panel["targets"]:
                    expression = substitute(target["expr"])
                    found = finite(prometheus.ask("query", query=expression)["result"])
                    assert found, f"no data for {expression}"


def tile_counter(prometheus: Prometheus, title: str) -> float:
    """Return the total of the first counter whose rate a tile of the overview shows."""
    panel = next(panel for panel in panels_of(DASHBOARDS["overview.json"]) if panel["title"] == title)
    selector = re.search(r"rate\((\w+\{.*?\})", panel["targets"][0]["expr"])[1]
    return float(prometheus.ask("query", query=substitute(f"sum({selector})"))["result"][0]["value"][1])


def tiles_count_a_known_load(prometheus: Prometheus, port: int) -> None:
    """Send 12 gets of missing keys to a cluster that has had no clients. The node forwards most of them."""
    for number in range(12):
        with pytest.raises(urllib.error.HTTPError, match="404"):
            urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/kv/missing-{number}", timeout=30)
    poll("the gets are counted", lambda: tile_counter(prometheus, "Requests per second") >= 12, 30)
    assert [tile_counter(prometheus, title) for title in ("Requests per second", "Error rate")] == [12, 0]


def exported(node):
    status, body = node.get("/metrics")
    assert status == 200, f"/metrics: {status}"
    return body, set(re.findall(r"^# TYPE (\S+)", body, re.M))


def value(node, series):
    """Return the current value of a series on one node. `series` includes the labels as they are exported."""
    found = re.search(rf"^{re.escape(series)} (\S+)$", exported(node)[0], re.M)
    assert found, f"no {series}"
    return float(found[1])


def expect(node, **wanted):
    """Wait until these gauges have the expected values. A callable is a condition for the value."""

    def met(name, want):
        seen = value(node, f"rushkv_{name}")
        return want(seen) if callable(want) else seen == want

    for name, want in wanted.items():
        try:
            poll(name, lambda: met(name, want), 30)
        except Failed as error:
            raise Failed(f"{error}: it is {value(node, f'rushkv_{name}')}") from None


def load_shows(nodes):
    """Check that the metrics have values that reflect the load."""
    for node in nodes:
        for series in (
            'rushkv_routing_calls_total{target="local"}',
            'rushkv_routing_calls_total{target="forwarded"}',
            "rushkv_raft_entries_sent_total",
            "rushkv_raft_entries_received_total",
        ):
            assert value(node, series) != 0, f"{node.address}: {series} is 0"
        peers = re.findall(r'^rushkv_transport_connected\{class="append",peer="\d"} 1$', exported(node)[0], re.M)
        assert len(peers) == NODES - 1, f"{node.address}: {peers}"
        expect(
            node,
            cluster_members=NODES,
            cluster_has_leader=1,
            cluster_epoch=value(nodes[0], "rushkv_cluster_epoch"),
            node_partitions_without_leader=0,
            raft_followers_silent=0,
            raft_replication_lag_entries=0,
        )


def nodes_go(subtests, nodes):
    first, second, third = nodes
    with subtests.test("a stopped node is reported as silent and behind, but still as a member"):
        third.stop()
        for number in range(64):
            first.cli("put", f"unseen-{number}", "value")
        for node in (first, second):
            expect(
                node,
                cluster_members=NODES,
                cluster_has_leader=1,
                node_partitions_without_leader=0,
                raft_followers_silent=lambda count: count > 0,
                raft_replication_lag_entries=lambda lag: lag > 0,
            )
    with subtests.test("an isolated node knows no leaders"):
        second.kill()
        held = value(first, "rushkv_node_replicas")
        expect(first, cluster_members=NODES, cluster_has_leader=0, node_partitions_without_leader=held)


def test_a_cluster_under_load(subtests, scratch):
    with Cluster(NODES, "cluster.partitions=4") as cluster:
        nodes = cluster.nodes
        prometheus = Prometheus(scratch, [f"127.0.0.1:{node.metrics_port}" for node in nodes])
        try:
            # Prometheus scrapes the nodes with the configuration example.
            poll("a scrape", prometheus.scraped, 30, every=0.3)

            with subtests.test("the tiles count the requests of clients, and no others"):
                tiles_count_a_known_load(prometheus, nodes[0].port)

            # The load runs.
            load(nodes, 14)

            queries(subtests, prometheus)
            with subtests.test("the cluster's metrics reflect the load"):
                load_shows(nodes)
            with subtests.test("the exported metrics match docs/reference/metrics.md"):
                body, names = exported(nodes[0])
                assert names == documented(), f"documented or exported, but not both: {sorted(names ^ documented())}"
                print(f"{len(names)} metrics, {len(body.splitlines())} lines")
            with subtests.test("promtool has no complaints about the metrics"):
                report = run(["promtool", "check", "metrics"], stdin=body, ok=None)
                complaints = [
                    line for line in (report.stdout + report.stderr).splitlines() if line.startswith("rushkv_")
                ]
                assert not complaints, "\n".join(complaints)
            nodes_go(subtests, nodes)
        finally:
            prometheus.stop()
