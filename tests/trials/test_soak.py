"""Five secured nodes serve all libraries for MINUTES (90), with faults and continuous backups. README.md has the details."""

import contextlib
import datetime
import itertools
import os
import subprocess
import time

import trends
from harness import WAIT_MAX, binary, disk_mib, poll, resources, run
from machine import Machine, Ticks
from support import TrialCluster, begin, check_logs
from workloads import Bank, Counter, Load, Locks, Queue, Records, Sessions, Watches, assert_same

SECONDS = 60 * float(os.environ.get("MINUTES", 90))
PACE = float(os.environ.get("PACE", 1))
# In a full run, each window of the trends has the same six faults and four full backups.
FAULT_INTERVAL, FULL_BACKUP_INTERVAL = max(SECONDS / 27, 30), max(SECONDS / 18, 30)
SAMPLE_INTERVAL = min(SECONDS / 100, 10)
# This is the default on small machines. Larger caches would still be filling after the warm-up.
CONFIG = ["memory=256MiB"]
# The log and the engine's journal reach their final size only after hundreds of MiB.
LOAD_ROUNDS = 12


class Backups(contextlib.AbstractContextManager):
    """The process of `rushkvctl backup run`, and its target."""

    def __init__(self, cluster, log):
        self.cluster, self.log, self.target, key = (
            cluster,
            log,
            cluster.scratch / "backups",
            cluster.scratch / "backup.key",
        )
        run([binary("rushkvctl"), "backup", "generate-key", key])
        self.place, self.url = [self.target, "--key-file", key], cluster.add_user("saver", "backup")["url"]
        self.start()

    def __exit__(self, *_):
        self.kill()

    def start(self):
        retention = ["--full-every", f"{FULL_BACKUP_INTERVAL:.0f}s", "--keep", f"{2 * FULL_BACKUP_INTERVAL:.0f}s"]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                [binary("rushkvctl"), "backup", "run", *self.place, *retention],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, "RUSHKV_URL": self.url},
            )

    def kill(self):
        self.process.kill()
        self.process.wait()

    def await_point(self):
        """Wait for a verified point that is younger than this call, and return its time."""
        called = datetime.datetime.now(datetime.UTC)

        def new_point():
            assert self.process.poll() is None, f"the backup runner exited with {self.process.returncode}"
            at = self.cluster.ask("status").get("backup_at")
            return at if at and datetime.datetime.fromisoformat(at) > called else None

        return poll("the backup has a new point", new_point, 2 * WAIT_MAX, 1)


class Faults:
    """Only nodes 3 to 5 restart, so that a leak can show on the other two."""

    def __init__(self, cluster, backups):
        self.cluster, self.backups = cluster, backups
        self.cycle = itertools.cycle(
            [
                ("SIGKILL for node3", lambda: self.crash([2], 2)),
                ("SIGSTOP for node1", lambda: self.pause(0, 8)),
                ("SIGTERM for node4", lambda: cluster.nodes[3].restart()),
                ("SIGKILL for node5, which stays down for a while", lambda: self.crash([4], FAULT_INTERVAL / 3)),
                ("SIGSTOP for node2", lambda: self.pause(1, 15)),
                ("SIGKILL for node3 and node4 together", lambda: self.crash([2, 3], 5)),
            ]
        )

    def choose(self, number):
        # The last runner needs the rest of the warm-up, and then stays alive, so that a leak can show there, too.
        if number in (0, 2):
            return "SIGKILL for the backup runner", self.crash_runner
        return next(self.cycle)

    def crash(self, indexes, seconds):
        for at in indexes:
            self.cluster.nodes[at].kill()
        time.sleep(seconds)
        for at in indexes:
            self.cluster.nodes[at].start()
        for at in indexes:
            self.cluster.nodes[at].await_ready()

    def pause(self, at, seconds):
        with self.cluster.frozen(at):
            time.sleep(seconds)

    def crash_runner(self):
        self.backups.kill()
        self.backups.start()

    def await_recovery(self):
        self.cluster.wait_for("cluster", "health")
        self.backups.await_point()
        assert self.cluster.running() == self.cluster.nodes, "a node has exited"


def sample(samples, at, cluster, backups, load):
    def add_process(source, process, memory):
        # A fault may have ended the process.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if process.poll() is None:
                used = resources(process)
                samples.add(at, memory, source, used["memory_mib"])
                samples.add(at, "open_files", source, used["open_files"])
                samples.add(at, "threads", source, used["threads"])

    for number, node in enumerate(cluster.nodes, 1):
        add_process(f"node{number}", node.process, "memory_mib")
        samples.add(at, "disk_mib", f"node{number}", disk_mib(node.data))
    add_process("backup", backups.process, "client_memory_mib")
    samples.add(at, "backup_mib", "backup", disk_mib(backups.target))
    for client in load.clients:
        add_process(client.library, client.process, "client_memory_mib")
        if latencies := client.take_latencies():
            samples.add(at, "p99_ms", client.library, 1000 * latencies[len(latencies) * 99 // 100])


def run_faults(faults, load, started, times):
    faults.await_recovery()
    for number in range(int(SECONDS / FAULT_INTERVAL + 0.5)):
        load.run_until(started + (number + 0.5) * FAULT_INTERVAL)
        at = time.monotonic() - started
        if at > SECONDS:
            break
        name, inject = faults.choose(number)
        print(f"{time.strftime('%T', time.gmtime())}, minute {at / 60:.1f}: {name}")
        times.append(at)
        inject()
        faults.await_recovery()
    load.run_until(started + SECONDS)


def print_levels(measure, series):
    """Print and return the levels of each source."""
    windows = {source: trends.levels(measure, points, SECONDS) for source, points in sorted(series.items())}
    for source, levels in windows.items():
        print(f"{source:8}" + "".join(f"{level:9.1f}" for level in levels))
    return windows


def check_trends(subtests, samples):
    for name, measure in trends.MEASURES.items():
        with subtests.test(f"no lasting rise: {measure.title}"):
            windows = print_levels(measure, samples.series[name])
            rising = [source for source, levels in windows.items() if trends.keeps_rising(measure, *levels)]
            assert windows and not rising, f"keeps rising: {', '.join(rising)}"
    for name, measure in trends.MACHINE_MEASURES.items():
        print(f"{measure.title}:")
        print_levels(measure, samples.series[name])


def check_restore(subtests, cluster, backups, point_under_load, logs):
    # The backups are intact, and old ones were removed.
    backups.await_point()
    backups.kill()
    cluster.ctl("backup", "verify", *backups.place)
    assert "removed backup" in backups.log.read_text(), "the runner has removed no backup"

    with TrialCluster(3, logs, CONFIG) as restored:
        # The last backup restores all records and users into a new cluster.
        restored.ctl("user", "remove", "app")
        assert restored.ask("restore", *backups.place)["users"] == ["app", "saver"]
        # ETags differ between clusters.
        source, copy = ({key: {**it, "etag": None} for key, it in each.scan().items()} for each in (cluster, restored))
        assert_same(source, copy)
        print(f"{len(copy)} records")

        with subtests.test("a point that was taken under load has only whole transfers"):
            restored.ctl(
                "restore", *backups.place, "--at", point_under_load, "--prefix", Bank.PREFIX, "--into", "earlier/"
            )
            balances = [int(value) for value in restored.values("earlier/").values()]
            assert any(balances) and sum(balances) == 0, balances


def soak(subtests, results, stack):
    # With values of this size, each window of a full run has several compactions.
    records = Records(12_000, sizes=(100, 400, 4000, 10_000))
    # Each workload has its steps per second and library. The watches start first, so that they get every change.
    workloads = [
        (Watches(), 1),
        (records, 50),
        (Bank(), 4),
        (Counter(), 4),
        (Locks(), 2),
        (Queue(), 4),
        (Sessions(), 4),
    ]

    # Five secured nodes start, and the data is loaded.
    cluster = stack.enter_context(TrialCluster(5, results / "logs", CONFIG))
    for _ in range(LOAD_ROUNDS):
        records.load(cluster)
    backups = stack.enter_context(Backups(cluster, results / "backup.log"))
    load = stack.enter_context(Load(cluster.url))

    samples, fault_times, started = trends.Samples(results / "samples.csv"), [], time.monotonic()

    # Each response is correct, and the cluster recovers from each fault.
    ticks, machine = Ticks.now(), Machine(cluster.scratch)
    try:
        for workload, rate in workloads:
            workload.start(load, rate * PACE)
        load.repeat(
            "sample", 1 / SAMPLE_INTERVAL, lambda: sample(samples, time.monotonic() - started, cluster, backups, load)
        )
        load.repeat("Machine.sample", 1 / SAMPLE_INTERVAL, lambda: machine.sample(samples, time.monotonic() - started))
        run_faults(Faults(cluster, backups), load, started, fault_times)
        point = backups.await_point()
        load.stop()
    finally:
        load.stopping.set()
        trends.draw(samples, fault_times, SECONDS, results / "soak.svg")
    print(f"{len(fault_times)} faults; the machine was {Ticks.now().percent_since(ticks)['busy']:.0f}% busy")

    # In this order, the sessions have expired before the watches are compared.
    for workload, _ in reversed(workloads):
        with subtests.test(f"the final state is correct: {type(workload).__name__.lower()}"):
            workload.verify(cluster)
    with subtests.test("all nodes run, and the replicas are identical"):
        assert cluster.running() == cluster.nodes, "a node has exited"
        cluster.ask("partition", "check")
    load.close()
    check_trends(subtests, samples)
    check_restore(subtests, cluster, backups, point, results / "logs-restored")


def test_soak(subtests):
    results = begin("soak")
    with contextlib.ExitStack() as stack:
        soak(subtests, results, stack)
    check_logs(results)
