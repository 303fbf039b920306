"""A load of transactions, additions and watches through client libraries, which checks every result."""

import itertools
import random
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from .commands import WAIT_MAX, Failed, poll
from .driver import Driver

ACCOUNTS = [f"bank/account/{number}" for number in range(16)]
BALANCE = 1000
_PAUSE_SECONDS = 0.05


def transfer(client: Driver) -> None:
    source, target = random.sample(ACCOUNTS, 2)
    client.call("transfer", **{"from": source, "to": target})


class Bank:
    """A context manager. Until `finish`, each client moves money, reads the sum, counts, and watches its counter.

    No call may fail, no sum may be wrong, and each watch must report each count once and in order.
    """

    def __init__(self, clients: dict[str, Driver]) -> None:
        self._clients = clients
        self._counted = dict.fromkeys(clients, 0)
        self._watched = dict.fromkeys(clients, 0)
        self._is_over = threading.Event()
        self._pool = ThreadPoolExecutor(2 * len(clients))
        self._writers: list[Future[None]] = []
        self._watchers: list[Future[None]] = []

    def __enter__(self) -> "Bank":
        next(iter(self._clients.values())).call("transact", steps=[["put", name, str(BALANCE)] for name in ACCOUNTS])
        for name, client in self._clients.items():
            watch = client.open("watch", prefix=f"bank/counter/{name}")
            self._watchers.append(self._pool.submit(self._watch, name, watch))
            self._writers.append(self._pool.submit(self._write, name))
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        # This ends the calls that still wait.
        for client in self._clients.values():
            client.close()
        self._pool.shutdown()

    def await_rounds(self, count: int = 3) -> None:
        """Wait until each client has made all its calls this many more times."""
        goals = {name: counted + count for name, counted in self._counted.items()}
        self._await("each client makes progress", lambda: all(self._watched[name] >= goals[name] for name in goals))

    def finish(self) -> dict[str, int]:
        """Stop the writes, check what they have left, and return the number of rounds of each client."""
        self._is_over.set()
        for writer in self._writers:
            writer.result(2 * WAIT_MAX)
        self._await("the watches catch up", lambda: self._watched == self._counted)
        for name, client in self._clients.items():
            self._audit(name)
            _expect(f"the counter of {name}", client.call("get", key=f"bank/counter/{name}"), str(self._counted[name]))
        return self._counted

    def _await(self, what: str, condition: Callable[[], bool]) -> None:
        def holds() -> bool:
            for worker in self._writers + self._watchers:
                if worker.done():
                    worker.result()
            return condition()

        poll(what, holds, 2 * WAIT_MAX)

    def _write(self, name: str) -> None:
        client = self._clients[name]
        while not self._is_over.wait(_PAUSE_SECONDS):
            transfer(client)
            self._audit(name)
            _expect(f"the sum for {name}", client.call("add", key=f"bank/counter/{name}"), self._counted[name] + 1)
            self._counted[name] += 1

    def _audit(self, name: str) -> None:
        for balances in self._clients[name].call("audit", prefix="bank/account/"):
            _expect(f"the money that {name} sees", sum(map(int, balances)), BALANCE * len(ACCOUNTS))

    def _watch(self, name: str, watch: int) -> None:
        for count in itertools.count(1):
            event = self._clients[name].start("next", handle=watch).result()
            _expect(f"the event for {name}", event, ["put", f"bank/counter/{name}", str(count)])
            self._watched[name] = count


def _expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failed(f"{what} is {found!r} instead of {expected!r}")
