"""Clusters of real nodes on loopback, and the faults that they can have."""

import contextlib
import itertools
import json
import re
import signal

from .commands import WAIT_MAX, Failed, free_port, poll, temporary_directory
from .node import Node
from .processes import freeze
from .programs import binary, cli, ctl
from .proxy import Proxy


@contextlib.contextmanager
def single_node(*settings, **options):
    """Yield a node that serves, and remove it at the end. The arguments are those of `Node`."""
    with temporary_directory() as home, Node(home, *settings, **options) as node:
        yield node


class Cluster:
    """A context manager. The nodes node1, node2, ... serve during the block, and are removed at its end.

    With `behind_proxy`, clients can only reach the first node through `proxy`. `tools` returns the path of
    rushkvctl and rushkv-cli by name, and can change. The other arguments are those of `Node`.
    """

    def __init__(self, count, *settings, behind_proxy=False, tools=binary, **options):
        self.tools = tools
        self.nodes, self.proxy, self.scratch = [], None, None
        self._count, self._settings, self._options = count, list(settings), options
        self._is_behind_proxy = behind_proxy
        self._cleanup = contextlib.ExitStack()

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.scratch = self._cleanup.enter_context(temporary_directory())
            self._bootstrap()
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        self._cleanup.close()

    def _bootstrap(self):
        ports = [free_port() for _ in range(self._count)]
        if self._is_behind_proxy:
            self.proxy = self._cleanup.enter_context(contextlib.closing(Proxy(ports[0])))
        for port in ports:
            self._start_node(port, ports if len(ports) > 1 else [])
        for node in self.nodes:
            node.await_ready()

    def _start_node(self, port, peers, **options):
        name = f"node{len(self.nodes) + 1}"
        advertised = self.proxy.port if self.proxy and port == self.proxy.target else port
        settings = [f"advertise_addr=127.0.0.1:{advertised}", *self._settings]
        if peers:
            settings.append("peers=" + ",".join(f"127.0.0.1:{peer}" for peer in peers))
        node = Node(self.scratch / name, *settings, name=name, port=port, **(self._options | options))
        self.nodes.append(node)
        self._cleanup.callback(node.stop)
        node.start()
        return node

    @property
    def servers(self):
        """The addresses of all nodes, as `--server` takes them."""
        return ",".join(node.address for node in self.nodes)

    def running(self):
        return [node for node in self.nodes if node.is_running()]

    def ctl(self, *words, **options):
        """Run rushkvctl as an administrator."""
        return ctl("-s", self.running()[-1].socket, *words, tools=self.tools, timeout=5 * WAIT_MAX, **options)

    def cli(self, *words, **options):
        """Run rushkv-cli as an administrator, past the proxy."""
        return cli("-s", self.running()[-1].socket, "--timeout", f"{WAIT_MAX}s", *words, tools=self.tools, **options)

    def ask(self, *words):
        """Return the result of a command of rushkvctl."""
        return json.loads(self.ctl("-o", "json", "--timeout", f"{WAIT_MAX}s", *words).stdout)

    def wait_for(self, *words, seconds=2 * WAIT_MAX):
        """Repeat a command of rushkvctl until it succeeds."""
        try:
            poll(" ".join(words), lambda: self.ctl(*words, ok=None).returncode == 0, seconds, 0.5)
        except Failed:
            # The last attempt fails with the reason.
            self.ctl(*words)

    def read(self, key):
        done = self.cli("get", key, ok=(0, 3))
        return done.stdout.removesuffix("\n") if done.returncode == 0 else None

    def key_led_by(self, at: int) -> str:
        """Wait until a node leads a partition, and return one of its keys."""
        keys = (f"key{number}" for number in itertools.count())

        def try_next_key() -> str:
            key = next(keys)
            return key if self.ask("partition", "show", key)["leader"] == self.nodes[at].name else ""

        return poll(f"{self.nodes[at].name} leads a partition", try_next_key, 2 * WAIT_MAX)

    def add_user(self, name, *rules):
        """Return the `url` and the `token` of a new user."""
        return self.ask("user", "add", name, *(f"--allow={rule}" for rule in rules))

    def kill_all(self):
        for node in self.nodes:
            node.kill()

    @contextlib.contextmanager
    def frozen(self, *indexes):
        for at in indexes:
            freeze(self.nodes[at].process)
        try:
            yield
        finally:
            for at in indexes:
                self.nodes[at].process.send_signal(signal.SIGCONT)

    def add_node(self, **options):
        """Let a node join, and return it. The options replace those of the cluster."""
        node = self._start_node(free_port(), [self.running()[-1].port], **options)
        node.await_ready()
        return node

    def replace(self, at):
        """Add a node at a new address, and remove the old one."""
        self.add_node()
        self.ctl("cluster", "leave", self.nodes[at].name, "--yes", "--wait")
        self.nodes[at].kill()

    def split(self):
        self.ctl("cluster", "set", "partitions=8", "--yes")
        poll(
            "the partitions have split", lambda: self.ask("cluster", "info")["partition_count"] >= 8, 2 * WAIT_MAX, 0.5
        )


class SecuredCluster(Cluster):
    """A cluster with TLS. `url` and `token` are those of the user `app`, who has the `rules`. For clients that do not
    support URLs, `files` has the environment variables that name the CA and the token."""

    def __init__(self, count, *settings, rules=("read,write *",), **options):
        super().__init__(count, *settings, **options)
        self._rules = rules

    def _bootstrap(self):
        secret, self.ca_file, token_file = (self.scratch / name for name in ("secret", "ca.pem", "token"))
        ctl("secret", "generate", secret, tools=self.tools)
        self._settings.append(f"security.secret_file={secret}")
        super()._bootstrap()
        user = self.add_user("app", *self._rules)
        self.url, self.token = user["url"], user["token"]
        self.ca_file.write_text(ctl("secret", "ca", secret, tools=self.tools).stdout)
        token_file.write_text(self.token)
        self.files = {"RUSHKV_CA_FILE": str(self.ca_file), "RUSHKV_TOKEN_FILE": str(token_file)}

    def url_of(self, at):
        """Return the URL with the address of only one node."""
        return re.sub(r"@[^/]+/", f"@{self.nodes[at].address}/", self.url)
