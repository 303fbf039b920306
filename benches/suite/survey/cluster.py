"""What the clusters of both stores share: processes that can be killed and started again, and the generator in Go."""

import abc
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import pathlib
import subprocess
import time
from collections.abc import Callable, Sequence
from typing import Any, Self

from harness import Failed, memory_mib, run, temporary_directory

from .. import clusters
from ..ycsb import Server
from .settings import COMMAND_SECONDS_MAX, NEIGHBOURS, Records

# A probe starts in each interval, without waiting for the earlier ones, so no store is held up by a pause between retries.
PROBE_INTERVAL_SECONDS, PROBE_SECONDS_MAX = 0.01, 0.5
READY_SECONDS_MAX = 300


class Unsupported(Exception):
    """A store lacks a program that the row needs, so its cell stays empty."""


class Cluster(abc.ABC):
    """Three nodes of a store. A method that returns a float returns the seconds of its operation, without its checks."""

    # The names of the generator's clients.
    library: str
    http_client: str

    def __init__(self, generator: pathlib.Path, addresses: list[str], commands: list[list[object]]) -> None:
        self.generator = generator
        self.addresses = addresses
        self.commands = [[str(word) for word in command] for command in commands]
        self.processes: list[subprocess.Popen[bytes]] = []
        self.peak_mib = 0
        # One of the measured keys, once they are loaded.
        self.a_key = ""

    def __enter__(self) -> Self:
        self.cleanup = contextlib.ExitStack()
        self.scratch: pathlib.Path = self.cleanup.enter_context(temporary_directory())
        self.homes = [self.scratch / f"node{number}" for number in range(len(self.commands))]
        for home in self.homes:
            home.mkdir()
        self.cleanup.callback(self.kill)
        return self

    def __exit__(self, *_exception: object) -> None:
        self.cleanup.close()

    @abc.abstractmethod
    def sibling(self) -> Cluster:
        """Return another cluster with the same programs and settings, which has not started yet."""

    @abc.abstractmethod
    def try_put(self, address: str) -> bool:
        """Write a key over HTTP, and return whether that has succeeded."""

    @abc.abstractmethod
    def try_get(self, address: str, key: str) -> bool:
        """Read a key over HTTP, and return whether it was found."""

    @abc.abstractmethod
    def get(self, key: str) -> tuple[float, str]: ...

    @abc.abstractmethod
    def put(self, key: str, value: str) -> float: ...

    @abc.abstractmethod
    def count(self, prefix: str) -> tuple[float, int]: ...

    @abc.abstractmethod
    def list_keys(self, prefix: str) -> tuple[float, int]: ...

    @abc.abstractmethod
    def delete(self, prefix: str) -> tuple[float, int]: ...

    @abc.abstractmethod
    def export(self, prefix: str) -> tuple[float, int]: ...

    @abc.abstractmethod
    def import_records(self, records: Records) -> float: ...

    @abc.abstractmethod
    def back_up(self, target: pathlib.Path) -> tuple[float, int]:
        """Also return the number of keys in the backup."""

    @abc.abstractmethod
    def start_from(self, backup: pathlib.Path) -> None:
        """Start the nodes for the first time, and restore a backup."""

    def start(self) -> None:
        self.processes = [clusters.start(command, home / "log") for command, home in zip(self.commands, self.homes)]

    def start_with(self, records: Records | None) -> None:
        self.start()
        self.wait_until(self.try_put)
        for neighbours in NEIGHBOURS:
            self.load(neighbours)
        if records:
            self.load(records)

    def kill(self) -> None:
        self.note_memory()
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait()
        self.processes = []

    def note_memory(self) -> None:
        peaks = [memory_mib(process)[1] for process in self.processes if process.poll() is None]
        self.peak_mib = max([self.peak_mib, *peaks])

    def settle(self) -> None:
        pids = [process.pid for process in self.processes]
        Server(clusters.Servers(self.library, ",".join(self.addresses), pids), records=0).settle()

    def wait_until(self, probe: Callable[[str], bool]) -> float:
        """Probe the nodes in turn. Return the `time.perf_counter()` at the first success."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        first: concurrent.futures.Future[float] = concurrent.futures.Future()

        def attempt(address: str) -> None:
            with contextlib.suppress(OSError, http.client.HTTPException, concurrent.futures.InvalidStateError):
                if probe(address):
                    first.set_result(time.perf_counter())

        attempts = concurrent.futures.ThreadPoolExecutor(round(PROBE_SECONDS_MAX / PROBE_INTERVAL_SECONDS) + 1)
        try:
            for address in itertools.cycle(self.addresses):
                attempts.submit(attempt, address)
                if concurrent.futures.wait([first], PROBE_INTERVAL_SECONDS).done:
                    break
                self.check_running()
                if time.monotonic() > deadline:
                    raise Failed(f"{address} is not ready after {READY_SECONDS_MAX} s")
        finally:
            attempts.shutdown(wait=False, cancel_futures=True)
        return first.result()

    def check_running(self) -> None:
        for process, home in zip(self.processes, self.homes):
            if process.poll() is not None:
                log = (home / "log").read_text(errors="replace")
                raise Failed(f"a node has exited with {process.returncode}\n{log[-2000:]}")

    def generator_command(self, command: str, records: Records, *options: object, http: bool = False) -> list[str]:
        place = ["-client", self.http_client if http else self.library, "-addresses", ",".join(self.addresses)]
        data = ["-prefix", records.prefix, "-keys", records.keys, "-value-bytes", records.value_bytes]
        return [str(word) for word in [self.generator, "-command", command, *place, *data, *options]]

    def generate(self, command: str, records: Records, *options: object, http: bool = False) -> Any:
        argv = self.generator_command(command, records, *options, http=http)
        return json.loads(run(argv, timeout=COMMAND_SECONDS_MAX).stdout)

    def load(self, records: Records) -> None:
        self.a_key = self.generate("load", records)

    def check_keys(self, records: Records, wanted: int) -> None:
        """Check the number of keys under the prefix of the records, and that the neighbours are intact."""
        expect(f"keys under {records.prefix}", self.generate("count", records), wanted)
        for neighbours in NEIGHBOURS:
            expect(f"keys under {neighbours.prefix}", self.generate("count", neighbours), neighbours.keys)

    def timed(self, argv: Sequence[object]) -> tuple[float, pathlib.Path]:
        """Run a program, and also return the file with its output. A pipe would make this script part of the measurement."""
        words, output = [str(word) for word in argv], self.scratch / "output"
        with output.open("wb") as file:
            started = time.perf_counter()
            done = subprocess.run(
                words, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.PIPE, timeout=COMMAND_SECONDS_MAX
            )
            seconds = time.perf_counter() - started
        if done.returncode != 0:
            errors = done.stderr.decode(errors="replace")
            raise Failed(f"{' '.join(words)}: exit code {done.returncode}\n{errors[-2000:]}")
        return seconds, output


def expect(what: str, got: object, wanted: object) -> None:
    if got != wanted:
        raise Failed(f"{what}: got {got} instead of {wanted}")


def request(address: str, method: str, path: str, body: str | None = None) -> tuple[int, bytes]:
    """Send a probe on a new connection. Return the status and the body of the response."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PROBE_SECONDS_MAX)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()


def count_lines(file: pathlib.Path, start: str) -> int:
    with file.open(encoding="utf-8") as lines:
        return sum(line.startswith(start) for line in lines)
