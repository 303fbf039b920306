"""Starts the servers that `benches/run compare` measures. Each function for a server is a context manager that yields a
`Servers` without data, and stops it at the end."""

import contextlib
import dataclasses
import functools
import http.client
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator

from harness import Failed, SecuredCluster, binary, free_port, poll, run, single_node, temporary_directory

from .figures import data_options, peers_binary, progress

HOST = "127.0.0.1"
START_SECONDS_MAX = 60
# A server with limited CPU time may run this long in each period. Short periods keep its pauses short.
CPU_QUOTA_US = 4000


@dataclasses.dataclass
class Servers:
    # The client of `benches/peers` that writes the initial data.
    fill_client: str
    # HOST:PORT of each server, separated by commas, or the URL of a cluster with TLS.
    address: str
    pids: list[int]
    # The size of the values that `fill` has written last.
    value_bytes: int | None = None

    def peers(self, client, command, value_bytes=128):
        """Returns the arguments that run a command of `benches/peers`, such as "run put --clients 64"."""
        subcommand, *options = command.split()
        return [peers_binary(), subcommand, client, self.address, *options, *data_options(value_bytes)]

    def fill(self, value_bytes=128):
        """Writes each key once, unless the keys already have values of this size."""
        if value_bytes != self.value_bytes:
            run(self.peers(self.fill_client, "fill", value_bytes), timeout=300)
            self.value_bytes = value_bytes

    def memory_kib(self, field):
        """Returns a field of /proc/PID/status for each server."""
        statuses = [pathlib.Path(f"/proc/{pid}/status").read_text() for pid in self.pids]
        return [int(re.search(rf"^{field}:\s+(\d+) kB", status, re.MULTILINE)[1]) for status in statuses]


class Site:
    """Where the servers of a cluster run: by default in temporary directories, on free ports, and without limits."""

    start_seconds_max = START_SECONDS_MAX

    def host(self, _number):
        return HOST

    def ports(self, count):
        return [free_port() for _ in range(count)]

    @contextlib.contextmanager
    def home(self, number):
        """Yields the directory of a server, and the words to put before its command."""
        with temporary_directory() as directory:
            yield directory, []


LOOPBACK = Site()


@dataclasses.dataclass
class KeptSite(Site):
    """Keeps the data in a directory for the next run. Each server can be limited to `memory_bytes`, including its page cache."""

    directory: pathlib.Path
    memory_bytes: int | None = None
    # etcd reads all its keys when it starts.
    start_seconds_max = 1800

    def ports(self, count):
        # etcd stores the addresses of its members.
        file = self.directory / "ports"
        if not file.exists():
            self.directory.mkdir(parents=True, exist_ok=True)
            file.write_text(" ".join(map(str, super().ports(count))))
        return [int(port) for port in file.read_text().split()]

    @contextlib.contextmanager
    def home(self, number):
        directory = self.directory / f"node{number}"
        directory.mkdir(exist_ok=True)
        if self.memory_bytes is None:
            yield directory, []
            return
        # Pages that are cached already would not count towards the limit.
        for file in filter(pathlib.Path.is_file, directory.rglob("*")):
            with open(file, "rb") as opened:
                os.fsync(opened)
                os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with memory_cgroup(f"rushkv-bench-{os.getpid()}-{self.directory.name}-{number}", self.memory_bytes) as cgroup:
            # The server must start in the cgroup, because it may size its caches by the limit.
            yield directory, ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', cgroup]


@contextlib.contextmanager
def memory_cgroup(name, limit_bytes):
    if version_1 := re.search(r":memory:(.*)", pathlib.Path("/proc/self/cgroup").read_text()):
        parent, file = pathlib.Path("/sys/fs/cgroup/memory" + version_1[1]), "memory.limit_in_bytes"
    else:
        parent, file = pathlib.Path("/sys/fs/cgroup"), "memory.max"
    if not os.access(parent, os.W_OK):
        raise Failed("creating cgroups needs root")
    cgroup = parent / name
    cgroup.mkdir()
    try:
        (cgroup / file).write_text(str(limit_bytes))
        yield cgroup
    finally:
        cgroup.rmdir()


@contextlib.contextmanager
def rushkv(nodes, variables=(), build=None, site=LOOPBACK):
    """`variables` are NAME=VALUE for the nodes. `build` is the directory of the programs, if not of `make build MODE=release`."""
    address, commands = rushkv_commands(nodes, variables, build, site)
    ctl = build / "rushkvctl" if build else binary("rushkvctl")

    def is_healthy():
        if site.host(1) != HOST:
            run([ctl, "-s", address.split(",")[0], "cluster", "init"], ok=None)
        return run([ctl, "-s", address, "cluster", "health"], ok=None).returncode == 0

    with processes(commands, is_healthy, site) as pids:
        yield Servers("rushkv", address, pids)


def rushkv_commands(nodes, variables=(), build=None, site=LOOPBACK):
    """Returns the addresses of new nodes, separated by commas, and the command of each node."""
    program = build / "rushkv" if build else binary("rushkv")
    ports = site.ports(nodes)
    address = ",".join(f"{site.host(number)}:{port}" for number, port in enumerate(ports, 1))
    settings = ["--set", "metrics.addr=off"]
    if site.host(1) != HOST:
        settings += ["--set", "security.insecure=true"]
    if nodes > 1:
        settings += ["--set", f"peers={address}"]
    commands = [
        [
            "env",
            *variables,
            program,
            f"-id=node{number}",
            f"-addr={site.host(number)}",
            f"-port={port}",
            "-data=data",
            *settings,
        ]
        for number, port in enumerate(ports, 1)
    ]
    return address, commands


@contextlib.contextmanager
def open_node():
    """Starts a node that differs from `secured_node` only in having no secret file."""
    with single_node() as node:
        yield Servers("rushkv", node.address, [node.process.pid])


@contextlib.contextmanager
def secured_node():
    with SecuredCluster(1) as cluster:
        yield Servers("rushkv", cluster.url, [cluster.nodes[0].process.pid])


@contextlib.contextmanager
def etcd(nodes, variables=(), site=LOOPBACK):
    """`variables` are NAME=VALUE for the members. Each of etcd's flags has one."""
    addresses, commands = etcd_commands(nodes, variables, site)
    with processes(commands, lambda: all(map(is_etcd_healthy, addresses)), site) as pids:
        yield Servers("etcd", ",".join(addresses), pids)


def etcd_commands(nodes, variables=(), site=LOOPBACK):
    """Returns the address and the command of each new member, as two lists."""
    ports = site.ports(2 * nodes)
    addresses = [f"{site.host(number)}:{port}" for number, port in enumerate(ports[:nodes], 1)]
    peer_urls = {f"node{number}": f"http://{site.host(number)}:{port}" for number, port in enumerate(ports[nodes:], 1)}
    members = ",".join(f"{name}={url}" for name, url in peer_urls.items())
    commands = []
    for address, (name, peer_url) in zip(addresses, peer_urls.items()):
        command = [
            "env",
            *variables,
            program_from("ETCD"),
            "--name",
            name,
            "--data-dir",
            "data",
            "--log-level",
            "error",
        ]
        command += ["--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}"]
        command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]
        commands.append([*command, "--initial-cluster", members])
    return addresses, commands


def is_etcd_healthy(address):
    with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(address, timeout=2)) as connection:
        connection.request("GET", "/health")
        return connection.getresponse().status == 200
    return False


def etcd_name():
    """Returns the name of etcd in the tables, with its version."""
    if not (program := program_from("ETCD")):
        return "etcd"
    return "etcd " + re.search(r"etcd Version: (\S+)", run([program, "--version"]).stdout)[1]


@contextlib.contextmanager
def nats(nodes: int) -> Iterator[Servers]:
    """JetStream, with an fsync of its log for each write. The first client has to wait for its election."""
    ports = LOOPBACK.ports(2 * nodes)
    routes = [f"nats://{HOST}:{port}" for port in ports[nodes:]]
    with temporary_directory() as directory:
        commands = []
        for at in range(nodes):
            settings = {
                "server_name": f"node{at + 1}",
                "listen": f"{HOST}:{ports[at]}",
                "jetstream": {"store_dir": "data", "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": f"{HOST}:{ports[nodes + at]}", "routes": routes},
            }
            (directory / f"{at}.conf").write_text(json.dumps(settings, indent=1))
            commands.append([program_from("NATS"), "--config", directory / f"{at}.conf"])
        with processes(commands, lambda: all(map(listens, ports[:nodes]))) as pids:
            yield Servers("nats", ",".join(f"{HOST}:{port}" for port in ports[:nodes]), pids)


@contextlib.contextmanager
def redis():
    port = free_port()
    durability = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    command = [program_from("REDIS"), "--port", port, "--bind", HOST, *durability]
    with processes([command], lambda: listens(port)) as pids:
        yield Servers("redis", f"{HOST}:{port}", pids)


@contextlib.contextmanager
def echo():
    port = free_port()
    with processes([[peers_binary(), "serve-echo", f"{HOST}:{port}"]], lambda: listens(port)) as pids:
        yield Servers("echo", f"{HOST}:{port}", pids)


@functools.cache
def program_from(variable):
    """Returns the program that an environment variable names, or None if the variable is not set."""
    name = os.environ.get(variable)
    if not name:
        progress(f"skipping {variable}: the variable is not set")
        return None
    if not (path := shutil.which(name)):
        raise Failed(f"can't run {variable}={name}: check that the file exists and is executable")
    # Each server runs in its own directory.
    return os.path.abspath(path)


@contextlib.contextmanager
def with_limited_cpu(server, core_percent, fills=True):
    """Starts and `fills` a cluster, and then limits each of its processes to a share of a core."""
    parent, limits = cpu_cgroup(period_us=CPU_QUOTA_US * 100 // core_percent)
    if not os.access(parent, os.W_OK):
        raise Failed("creating cgroups needs root")
    # Only an empty cgroup can be removed, so the servers stop first.
    with contextlib.ExitStack() as removals, server() as cluster:
        if fills:
            cluster.fill()
        for pid in cluster.pids:
            cgroup = parent / f"rushkv-bench-{pid}"
            cgroup.mkdir()
            removals.callback(cgroup.rmdir)
            for file, value in limits.items():
                (cgroup / file).write_text(str(value))
            (cgroup / "cgroup.procs").write_text(str(pid))
        yield cluster


def cpu_cgroup(period_us):
    """Returns the directory for new cgroups, and the contents of the files that limit one."""
    own_cgroups = pathlib.Path("/proc/self/cgroup").read_text()
    if version_1 := re.search(r":cpu(?:,cpuacct)?:(.*)", own_cgroups):
        limits = {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": CPU_QUOTA_US}
        return pathlib.Path("/sys/fs/cgroup/cpu" + version_1[1]), limits
    return pathlib.Path("/sys/fs/cgroup"), {"cpu.max": f"{CPU_QUOTA_US} {period_us}"}


@contextlib.contextmanager
def processes(commands, is_ready, site=LOOPBACK):
    """Runs each command in a directory of its own. Yields the process IDs once `is_ready()` is true."""
    with contextlib.ExitStack() as stack:
        logs = {}
        for number, command in enumerate(commands, 1):
            directory, prefix = stack.enter_context(site.home(number))
            log = directory / "log"
            process = start([str(word) for word in [*prefix, *command]], log)
            stack.callback(stop, process)
            logs[process] = log

        def are_serving():
            for process, log in logs.items():
                if process.poll() is not None:
                    tail = log.read_text(errors="replace")[-2000:]
                    raise Failed(f"{' '.join(process.args)}: exit code {process.returncode}\n{tail}")
            return is_ready()

        poll("the servers are ready", are_serving, site.start_seconds_max)
        yield [process.pid for process in logs]


def start(argv, log):
    progress("$ " + " ".join(argv))
    with open(log, "wb") as output:
        return subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=log.parent, start_new_session=True
        )


def stop(process):
    process.terminate()
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait(10)


def listens(port):
    with contextlib.suppress(OSError), socket.create_connection((HOST, port), timeout=1):
        return True
    return False
