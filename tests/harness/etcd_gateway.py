"""A process of `rushkv-etcd` on loopback."""

import os
import subprocess
import tempfile
import urllib.request

from .commands import REPO, WAIT_MAX, Failed, free_port, poll

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def gateway_program():
    """Return the gateway under test: $RUSHKV_ETCD, or where `make etcd` puts it."""
    path = os.path.abspath(os.environ.get("RUSHKV_ETCD", REPO / "rushkv-etcd"))
    if not os.path.exists(path):
        raise Failed(f"{path} does not exist: run make etcd")
    return path


class EtcdGateway:
    """A context manager. The gateway serves during the block, and is killed at its end."""

    def __init__(self, cluster_url, namespace, *flags):
        self.address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{self.address}"
        self.process = None
        self._argv = [gateway_program(), f"--namespace={namespace}", f"--listen-client-urls={self.url}", *flags]
        self._variables = {"RUSHKV_URL": cluster_url}
        self._log = tempfile.TemporaryFile("a+")

    def __enter__(self):
        self.start()
        try:
            self.await_ready()
        except Failed:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.kill()
        self._log.close()

    def start(self):
        self.process = subprocess.Popen(
            self._argv, env=self._variables, stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log
        )

    def is_ready(self):
        try:
            with _DIRECT.open(f"{self.url}/readyz", timeout=10):
                return True
        except OSError:
            return False

    def await_ready(self):
        try:
            poll("the gateway is ready", self.is_ready, WAIT_MAX)
        except Failed as error:
            raise Failed(f"{error}\n{self.log()}") from None

    def kill(self):
        self.process.kill()
        self.process.wait(WAIT_MAX)

    def log(self):
        self._log.seek(0)
        return self._log.read()
