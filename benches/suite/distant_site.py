"""A site whose servers are some milliseconds apart, while their clients are next to each of them. Needs root.

Each server has a network namespace with two links: one to the host, and a tun device for packets to the other servers. A
thread delays those, because not every kernel has netem.
"""

import collections
import contextlib
import fcntl
import ipaddress
import itertools
import os
import select
import struct
import threading
import time

from harness import Failed, run

from .clusters import Site

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
# Large packets keep the thread's share of the processors small.
PACKET_BYTES_MAX = 65_000
SITE_NUMBERS = itertools.count()


class DistantSite(Site):
    """A context manager. `round_trip_ms` is the delay for there and back."""

    def __init__(self, round_trip_ms, servers):
        self.delay_seconds = round_trip_ms / 2 / 1000
        self.servers = servers
        self.number = next(SITE_NUMBERS)
        # The tun device of each server, by its packed address.
        self.tuns = {}
        self.is_over = threading.Event()
        self.cleanup = contextlib.ExitStack()

    def __enter__(self):
        if os.geteuid() != 0:
            raise Failed("creating network namespaces needs root")
        with contextlib.ExitStack() as stack:
            for number in range(1, self.servers + 1):
                self.create_namespace(number, stack)
            thread = threading.Thread(target=self.forward)
            thread.start()
            stack.callback(thread.join)
            stack.callback(self.is_over.set)
            self.cleanup = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def name(self, number):
        return f"rkv{os.getpid()}-{self.number}{number}"

    def subnet(self, number):
        # RFC 2544 reserves 198.18.0.0/15 for benchmarks.
        return f"198.18.{16 * self.number + number}"

    def host(self, number):
        return f"{self.subnet(number)}.2"

    @contextlib.contextmanager
    def home(self, number):
        with super().home(number) as (directory, _):
            yield directory, ["nsenter", f"--net=/run/netns/{self.name(number)}"]

    def create_namespace(self, number, stack):
        name = self.name(number)
        run(["ip", "netns", "add", name])
        stack.callback(run, ["ip", "netns", "delete", name])
        tun = os.open("/dev/net/tun", os.O_RDWR)
        stack.callback(os.close, tun)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", f"{name}t".encode(), IFF_TUN | IFF_NO_PI))
        self.tuns[ipaddress.ip_address(self.host(number)).packed] = tun
        commands = [
            f"link add {name} type veth peer name clients netns {name}",
            f"address add {self.subnet(number)}.1/24 dev {name}",
            f"link set {name} up",
            f"link set {name}t netns {name} name peers",
            f"-n {name} link set lo up",
            f"-n {name} address add {self.host(number)}/24 dev clients",
            f"-n {name} link set clients up",
            f"-n {name} link set peers mtu {PACKET_BYTES_MAX} up",
            f"-n {name} route add default dev peers src {self.host(number)}",
        ]
        for command in commands:
            run(["ip", *command.split()])

    def forward(self):
        # Otherwise, the busy servers would make the delay longer.
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -20)
        in_flight = collections.deque()
        while not self.is_over.is_set():
            wait = max(0, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
            for tun in select.select(self.tuns.values(), [], [], wait)[0]:
                in_flight.append((time.monotonic() + self.delay_seconds, os.read(tun, PACKET_BYTES_MAX)))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, packet = in_flight.popleft()
                # This is the destination in a header of IPv4.
                if tun := self.tuns.get(packet[16:20]):
                    os.write(tun, packet)
