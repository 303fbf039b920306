"""Sends requests to the driver of a library. clients/scenarios/README.md describes them."""

import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import Future

from .commands import REPO, WAIT_MAX, Failed

DRIVERS = {
    "rust": [os.environ.get("RUSHKV_RUST_DRIVER", REPO / "target/debug/examples/scenario_driver")],
    "python": [sys.executable, REPO / "clients/python/tests/scenario_driver.py"],
    "go": [os.environ.get("RUSHKV_GO_DRIVER", REPO / "target/clients/go-driver")],
}
# These libraries use HTTP, and leave routing to the nodes. Only the shared scenarios have them.
HTTP_DRIVERS = {
    "node": [shutil.which("node") or "node", REPO / "clients/node/tests/driver.ts"],
    "java": [REPO / "clients/java/run-driver"],
}
ALL_DRIVERS = DRIVERS | HTTP_DRIVERS


class Failure(Exception):
    def __init__(self, kind, message):
        super().__init__(f"{kind}: {message}")
        self.kind = kind


class Driver:
    """One client in a process of its own. Any thread can use it. With a `release`, it has the library of that one."""

    def __init__(self, library, url, release=None, **variables):
        if not release and not os.path.exists(ALL_DRIVERS[library][0]):
            raise Failed(f"{ALL_DRIVERS[library][0]} does not exist; run make test-clients QUICK=1")
        env = {**os.environ, "RUSHKV_URL": url, **variables}
        command = release.driver(library) if release else ALL_DRIVERS[library]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env)
        self.numbers, self.waiting, self.writing = itertools.count(), {}, threading.Lock()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            response = json.loads(line)
            future = self.waiting.pop(response["id"])
            if "error" in response:
                future.set_exception(Failure(response["error"], response["message"]))
            else:
                future.set_result(response["ok"])
        for future in list(self.waiting.values()):
            future.set_exception(EOFError("the driver has exited"))

    def start(self, op, **fields):
        """Send a request, and return the future for its result. By default, a call outlasts any fault."""
        number = next(self.numbers)
        future = self.waiting[number] = Future()
        with self.writing:
            print(
                json.dumps({"id": number, "op": op, "timeout": WAIT_MAX, **fields}), file=self.process.stdin, flush=True
            )
        return future

    def call(self, op, **fields):
        return self.start(op, **fields).result(2 * WAIT_MAX)

    def outcome(self, op, **fields):
        """Return "ok", or the kind of the error."""
        return outcome_of(self.start(op, **fields))

    def open(self, op, **fields):
        """Return the handle of a new scan, watch, lock or registration."""
        handle = next(self.numbers)
        self.call(op, handle=handle, **fields)
        return handle

    def close(self):
        self.process.kill()
        self.process.wait()

    def resident_bytes(self):
        with open(f"/proc/{self.process.pid}/statm", encoding="ascii") as pages:
            return int(pages.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def outcome_of(future):
    try:
        future.result(2 * WAIT_MAX)
    except Failure as failure:
        return failure.kind
    return "ok"
