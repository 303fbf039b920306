"""Paced work for all client libraries. Each workload checks the responses while it runs, and the final state in `verify`."""

import collections
import contextlib
import hashlib
import itertools
import json
import random
import threading
import time

from harness import WAIT_MAX, Failed, binary, poll, run
from harness.driver import DRIVERS, Driver, Failure


class Client(Driver):
    """A driver that counts its calls and their errors, and measures the latency of gets and puts."""

    def __init__(self, library, url):
        super().__init__(library, url)
        self.library, self.outcomes, self.latencies = library, collections.Counter(), []

    def call(self, op, **fields):
        started = time.monotonic()
        try:
            result = super().call(op, **fields)
        except Failure as failure:
            self.outcomes[f"{op} {failure.kind}"] += 1
            raise
        finally:
            if op in ("get", "put"):
                self.latencies.append(time.monotonic() - started)
        self.outcomes["ok"] += 1
        return result

    def write(self, op, **fields):
        """Return whether the write was acknowledged. A crash can hide the outcome, but no other error is acceptable."""
        try:
            self.call(op, **fields)
        except Failure as failure:
            if failure.kind != "unknown":
                raise
            return False
        return True

    def take_latencies(self):
        """Return the sorted latencies since the last call of this method, in seconds."""
        taken, self.latencies = self.latencies, []
        return sorted(taken)


class Load(contextlib.ExitStack):
    """One client of each library, and the threads that use them."""

    def __init__(self, url):
        super().__init__()
        self.url, self.clients, self.threads, self.failures = url, [], [], []
        self.stopping, self.started = threading.Event(), time.monotonic()

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            for library in DRIVERS:
                client = Client(library, self.url)
                self.callback(client.process.wait)
                self.callback(client.process.kill)
                client.call("get", key="first")
                self.clients.append(client)
            self.callback(self.stopping.set)
            on_failure.pop_all()
        return self

    def spawn(self, name, work):
        def guarded():
            try:
                work()
            except Exception as error:
                self.failures.append(
                    f"{name}, at {time.strftime('%T', time.gmtime())}: {type(error).__name__}: {error}"
                )

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        return thread

    def repeat(self, name, rate, step):
        """Run `step` up to `rate` times per second. The pauses are random, so that the threads don't run in lockstep."""

        def work():
            due = time.monotonic()
            while not self.stopping.wait(due - time.monotonic()):
                step()
                due = max(due + random.uniform(0, 2 / rate), time.monotonic() - 1 / rate)

        self.threads.append(self.spawn(name, work))

    def repeat_on_each_client(self, rate, step):
        for client in self.clients:
            self.repeat(f"{step.__qualname__} with {client.library}", rate, lambda client=client: step(client))

    def raise_failures(self):
        if self.failures:
            raise Failed("\n".join(self.failures))

    def run_until(self, deadline):
        while time.monotonic() < deadline and not self.failures:
            time.sleep(0.2)
        self.raise_failures()

    def stop(self):
        self.stopping.set()
        seconds = time.monotonic() - self.started
        poll("the calls in flight end", lambda: not any(thread.is_alive() for thread in self.threads), 3 * WAIT_MAX)
        self.raise_failures()
        for client in self.clients:
            errors = {outcome: count for outcome, count in client.outcomes.items() if outcome != "ok"}
            print(
                f"{client.library}: {client.outcomes['ok']} calls, {client.outcomes['ok'] / seconds:.0f}/s; errors: {errors or 'none'}"
            )


def assert_same(expected, found):
    wrong = sorted(key for key in expected.keys() | found.keys() if expected.get(key) != found.get(key))
    examples = (f"{key}: expected {expected.get(key)!s:.200}, found {found.get(key)!s:.200}" for key in wrong[:5])
    assert not wrong, "\n".join([f"{len(wrong)} keys differ", *examples])


class Records:
    """No acknowledged put is lost. Each key has one writer, which reads it before each put, so that no loss is overwritten."""

    WRITERS_PER_CLIENT = 4

    def __init__(self, count, sizes):
        self.sizes, self.versions = sizes, [0] * count
        # The versions of each record whose put had an unknown outcome.
        self.unknown = collections.defaultdict(set)
        self.new_versions = itertools.count(1)

    def key(self, number):
        return f"records/{number:07}"

    def value(self, number, version):
        return f"{version}:" + hashlib.shake_128(f"{number} {version}".encode()).hexdigest(
            self.sizes[number % len(self.sizes)] // 2
        )

    def load(self, cluster):
        lines = (
            json.dumps({"key": self.key(number), "value": self.value(number, 0)}) + "\n"
            for number in range(len(self.versions))
        )
        cluster.cli("import", "-", stdin="".join(lines), timeout=10 * WAIT_MAX)

    def start(self, load, rate):
        writers = load.clients * self.WRITERS_PER_CLIENT
        for at, client in enumerate(writers):
            numbers = range(at, len(self.versions), len(writers))

            def step(client=client, numbers=numbers):
                return self.update(client, random.choice(numbers))

            load.repeat(f"Records.update with {client.library}", rate / self.WRITERS_PER_CLIENT, step)
        load.repeat_on_each_client(rate / 100, self.scan)

    def update(self, client, number):
        self.check(number, client.call("get", key=self.key(number)))
        version = next(self.new_versions)
        if client.write("put", key=self.key(number), value=self.value(number, version)):
            self.versions[number] = version
        else:
            self.unknown[number].add(version)

    def scan(self, client):
        prefix = self.key(100 * random.randrange(len(self.versions) // 100))[:-2]
        # A driver can't close a scan, so each one takes the handle of the last.
        client.call("scan", handle=-1, prefix=prefix)
        count = 1 + client.call("finish_scan", handle=-1)
        assert count == 100, f"{prefix} has {count} records instead of 100"

    def check(self, number, value):
        versions = [self.versions[number], *self.unknown.get(number, ())]
        assert any(value == self.value(number, it) for it in versions), (
            f"{self.key(number)} is {value!s:.20}; expected a version in {versions}"
        )

    def verify(self, cluster):
        values = cluster.values("records/")
        for number in range(len(self.versions)):
            self.check(number, values.get(self.key(number)))
        print(
            f"{len(values)} records of {sum(map(len, values.values())) >> 20} MiB, {next(self.new_versions) - 1} puts"
        )


class Bank:
    """Transfers between partitions are whole: the sum of all accounts is always 0."""

    PREFIX = "watched/accounts/"
    ACCOUNTS = [f"watched/accounts/{number}" for number in range(50)]

    def __init__(self):
        self.balances, self.unknown, self.mutex = collections.Counter(), collections.Counter(), threading.Lock()
        self.transfers = self.audits = 0

    def start(self, load, rate):
        load.repeat_on_each_client(rate, self.transfer)
        load.repeat("Bank.audit", 0.5, lambda: self.audit(load.url))

    def transfer(self, client):
        source, target = random.sample(self.ACCOUNTS, 2)
        is_acknowledged = client.write("transfer", **{"from": source, "to": target})
        with self.mutex:
            if is_acknowledged:
                self.balances.update({source: -1, target: 1})
                self.transfers += 1
            else:
                self.unknown.update([source, target])

    def audit(self, url):
        gets = [word for account in self.ACCOUNTS for word in ("--then", f"get {account}")]
        done = run(
            [binary("rushkv-cli"), "--timeout", f"{WAIT_MAX}s", "txn", *gets],
            env={"RUSHKV_URL": url},
            timeout=2 * WAIT_MAX,
        )
        total = sum(map(int, done.stdout.split()))
        assert total == 0, f"the accounts sum to {total}"
        self.audits += 1

    def verify(self, cluster):
        found = {key: int(value) for key, value in cluster.values(self.PREFIX).items()}
        assert sum(found.values()) == 0, found
        for key in self.ACCOUNTS:
            assert abs(found.get(key, 0) - self.balances[key]) <= self.unknown[key], (
                f"{key} is {found.get(key)}, not {self.balances[key]}"
            )
        print(f"{self.transfers} transfers, {self.audits} audits")


class Counter:
    """Each addition takes effect once."""

    KEY = "watched/counter"

    def __init__(self):
        self.outcomes = []

    def start(self, load, rate):
        load.repeat_on_each_client(rate, self.add)

    def add(self, client):
        self.outcomes.append(client.write("add", key=self.KEY))

    def verify(self, cluster):
        total = int(cluster.read(self.KEY))
        assert sum(self.outcomes) <= total <= len(self.outcomes), (
            f"{total} after {sum(self.outcomes)} of {len(self.outcomes)} additions"
        )
        print(f"{total} additions")


class Sessions:
    """Keys expire. Each value is the earliest time for that, which `Mirror` checks."""

    PREFIX, TTL = "watched/sessions/", 20

    def __init__(self):
        self.numbers = itertools.count()

    def start(self, load, rate):
        load.repeat_on_each_client(rate, self.create)

    def create(self, client):
        client.write(
            "put", key=f"{self.PREFIX}{next(self.numbers)}", value=str(time.monotonic() + self.TTL), ttl=self.TTL
        )

    def verify(self, cluster):
        poll("all sessions have expired", lambda: not cluster.scan(self.PREFIX), self.TTL + WAIT_MAX, 1)
        print(f"{next(self.numbers)} sessions")


class Locks:
    """Only one client holds the lock, and each has a higher fencing token than the one before."""

    def __init__(self):
        self.critical_section, self.token, self.turns = threading.Lock(), 0, collections.Counter()

    def start(self, load, rate):
        load.repeat_on_each_client(rate, self.hold)

    def hold(self, client):
        handle = next(client.numbers)
        token = client.call("lock", handle=handle, key="lock", ttl=WAIT_MAX / 2)
        assert self.critical_section.acquire(blocking=False), "two clients hold the lock"
        assert token > self.token, f"fencing token {token} follows {self.token}"
        self.token = token
        self.turns[client.library] += 1
        time.sleep(0.05)
        self.critical_section.release()
        client.write("close", handle=handle)

    def verify(self, cluster):
        assert self.turns.keys() == DRIVERS.keys(), self.turns
        print(f"turns: {dict(self.turns)}")


class Queue:
    """Each job is taken exactly once."""

    PREFIX, DONE = "{jobs}/waiting/", "{jobs}/done"

    def __init__(self):
        self.numbers, self.added, self.taken, self.unknown_takes = itertools.count(), set(), [], []

    def start(self, load, rate):
        load.repeat_on_each_client(rate, self.add)
        # Faster workers keep the queue short.
        load.repeat_on_each_client(1.5 * rate, self.take)

    def add(self, client):
        job = f"{self.PREFIX}{next(self.numbers):09}"
        if client.write("put", key=job, value="x" * 100):
            self.added.add(job)

    def take(self, client):
        try:
            if job := client.call("take", prefix=self.PREFIX, key=self.DONE):
                self.taken.append(job)
        except Failure as failure:
            if failure.kind != "unknown":
                raise
            self.unknown_takes.append(failure)

    def verify(self, cluster):
        waiting, done = cluster.scan(self.PREFIX), int(cluster.read(self.DONE))
        repeated = [job for job, count in collections.Counter([*self.taken, *waiting]).items() if count > 1]
        assert not repeated, f"taken twice, or still waiting: {repeated[:10]}"
        # The counter tells how many of the takes with an unknown outcome have removed a job.
        hidden = done - len(self.taken)
        assert 0 <= hidden <= len(self.unknown_takes), f"the counter is {done} after {len(self.taken)} jobs"
        missing = sorted(self.added.difference(self.taken, waiting))
        assert len(missing) <= hidden, f"{len(missing) - hidden} of these jobs are lost: {missing[:10]}"
        print(f"{done} jobs done, {len(waiting)} waiting")


class Mirror:
    """The copy of `watched/` that one watch maintains for the whole trial."""

    PREFIX = "watched/"

    def __init__(self, client):
        self.client, self.values, self.events = client, {}, collections.Counter()
        self.handle = client.open("watch", prefix=self.PREFIX)
        # After a reset, a watch may merge changes until it is synced. The drivers don't report when that is.
        self.merges_until = 0

    def follow(self):
        while True:
            try:
                self.apply(*self.client.call("next", handle=self.handle))
            except Failure as failure:
                if failure.kind not in ("reset", "unavailable"):
                    raise
                if failure.kind == "reset":
                    self.values, self.merges_until = {}, time.monotonic() + WAIT_MAX

    def apply(self, kind, key, value):
        self.events[kind] += 1
        now = time.monotonic()
        if key == Counter.KEY and now > self.merges_until:
            assert int(value) == int(self.values.get(key, 0)) + 1, (
                f"the counter went from {self.values.get(key)} to {value}"
            )
        if kind == "put":
            self.values[key] = value
        elif now < self.merges_until:
            self.values.pop(key, None)
        else:
            assert kind == "expire" and key in self.values, f"unexpected event: {kind} {key}"
            delay = now - float(self.values.pop(key))
            assert 0 <= delay < WAIT_MAX, f"{key} expired {delay:.3f} s after its time"


class Watches:
    """Each library's watch gets each change once and in order, and ends with the state of the cluster. Short watches come and go."""

    def start(self, load, rate):
        self.load, self.mirrors = load, [Mirror(client) for client in load.clients]
        for mirror in self.mirrors:
            load.spawn(f"Mirror.follow with {mirror.client.library}", mirror.follow)
        load.repeat_on_each_client(rate, self.watch_briefly)

    def watch_briefly(self, client):
        key = f"{{{client.library}}}/signal"
        handle = client.open("watch", prefix=key, changes_only=True)
        try:
            if client.write("put", key=key, value=str(handle)):
                # An earlier put with an unknown outcome may come first.
                while client.call("next", handle=handle)[2] != str(handle):
                    pass
        except Failure as failure:
            if failure.kind not in ("reset", "unavailable"):
                raise
        client.call("close", handle=handle)

    def verify(self, cluster):
        state = cluster.values(Mirror.PREFIX)
        for mirror in self.mirrors:
            with contextlib.suppress(Failed):
                poll("the watch has caught up", lambda: mirror.values == state, WAIT_MAX / 2)
            self.load.raise_failures()
            assert_same(state, mirror.values)
            print(f"{mirror.client.library}: {dict(mirror.events)}")
