"""A node on loopback."""

import signal
import subprocess
import urllib.error
import urllib.request

from .commands import WAIT_MAX, Failed, free_port, poll, run
from .programs import binary


class Node:
    """A node with its data and its logs in the directory `home`. As a context manager, it serves during the block.

    Each setting is NAME=VALUE. `program` is the server, if it is not the one under test. Both can change between starts.
    `prefix` returns the words that come before the command of a node.
    """

    def __init__(self, home, *settings, name="test", port=None, program=None, host="127.0.0.1", prefix=lambda _: []):
        self.home, self.settings, self.name, self.host = home, list(settings), name, host
        self.prefix = prefix
        self.program = program or binary("rushkv")
        self.port, self.metrics_port = port or free_port(), free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.metrics = f"http://127.0.0.1:{self.metrics_port}"
        self.data = home / "data"
        # The socket for administrators of this machine.
        self.socket = f"unix:{self.data / 'admin.sock'}"
        # Each start has its own log. This is the last one.
        self.log_path = None
        self.process = None

    def __enter__(self):
        try:
            self.start()
            self.await_ready()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        argv = [self.program, f"-id={self.name}", f"-addr={self.host}", f"-port={self.port}", f"-data={self.data}"]
        for setting in (f"metrics.addr=127.0.0.1:{self.metrics_port}", *self.settings):
            argv += ["--set", setting]
        self.home.mkdir(parents=True, exist_ok=True)
        self.log_path = self.home / f"{self.name}-{len(self.log_paths()) + 1:02}.log"
        with open(self.log_path, "wb") as log:
            self.process = subprocess.Popen(
                [*self.prefix(self), *argv],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.home,
                start_new_session=True,
            )

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def await_ready(self, seconds=WAIT_MAX, every=0.1):
        def is_ready():
            if not self.is_running():
                raise Failed(f"the node exited with {self.process.returncode}")
            return self.get("/readyz")[0] == 200

        try:
            poll("the node is ready", is_ready, seconds, every)
        except Failed as error:
            raise Failed(f"{error}\n{self.log()}") from None

    def stop(self):
        if self.is_running():
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(60)
            except subprocess.TimeoutExpired:
                self.kill()
                raise Failed(f"the node did not stop within 60 s of SIGTERM:\n{self.log()}") from None

    def kill(self):
        if self.is_running():
            self.process.kill()
            self.process.wait(WAIT_MAX)

    def restart(self):
        """Stop the node with SIGTERM, and wait until it serves again. It has then forgotten all request ids."""
        self.stop()
        if self.process.returncode != 0:
            raise Failed(f"{self.name} exited with {self.process.returncode} after SIGTERM:\n{self.log()}")
        self.start()
        self.await_ready()

    def log_paths(self):
        return sorted(self.home.glob("*.log"))

    def log(self):
        return self.log_path.read_text(errors="replace")[-4000:]

    def get(self, path):
        """Send a GET request to the HTTP endpoint. Return the status and the body. Status 0 means no response."""
        try:
            with urllib.request.urlopen(self.metrics + path, timeout=5) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    def cli_argv(self, *words):
        return [binary("rushkv-cli"), "--server", self.address, *words]

    def cli(self, *words, **options):
        return run(self.cli_argv(*words), **options)
