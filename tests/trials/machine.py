"""The load and the speed of the machine itself. Those of a virtual machine vary with its neighbours, and so does the latency of calls."""

import os
import time
import typing


class Ticks(typing.NamedTuple):
    """The CPU time of all cores since the boot. Stolen time is what the hypervisor has given to other machines."""

    idle: int
    stolen: int
    total: int

    @classmethod
    def now(cls):
        with open("/proc/stat", encoding="ascii") as stat:
            ticks = [int(word) for word in stat.readline().split()[1:9]]
        return cls(idle=ticks[3] + ticks[4], stolen=ticks[7], total=sum(ticks))

    def percent_since(self, earlier):
        """Return the busy and the stolen share of the time. The first includes the second."""
        total = self.total - earlier.total
        busy, stolen = total - (self.idle - earlier.idle), self.stolen - earlier.stolen
        # Two samples can fall into the same tick.
        return {"busy": 100 * busy / max(total, 1), "stolen": 100 * stolen / max(total, 1)}


def computation_ms():
    """Return the CPU time of a fixed computation. Waiting for a core does not count."""
    started = time.thread_time()
    sum(number * number for number in range(30_000))
    return 1000 * (time.thread_time() - started)


def fsync_ms(path):
    """Return the time to make one block durable. It includes waiting for the writes of the nodes, and for a core."""
    with open(path, "wb", buffering=0) as file:
        file.write(bytes(4096))
        started = time.monotonic()
        os.fsync(file.fileno())
        return 1000 * (time.monotonic() - started)


class Machine:
    """Samples the machine, and the disk that holds `directory`."""

    def __init__(self, directory):
        self.probe_path, self.ticks = directory / "fsync-probe", Ticks.now()

    def sample(self, samples, at):
        earlier, self.ticks = self.ticks, Ticks.now()
        for source, percent in self.ticks.percent_since(earlier).items():
            samples.add(at, "cpu_percent", source, percent)
        samples.add(at, "computation_ms", "machine", computation_ms())
        samples.add(at, "fsync_ms", "machine", fsync_ms(self.probe_path))
