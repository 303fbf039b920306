"""Shared code for the client checks: generated gRPC code, counted checks, and error details."""

import contextlib
import importlib
import os
import pathlib
import sys
import tempfile

import grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status
from grpc_tools import protoc

ROOT = pathlib.Path(__file__).resolve().parents[2]

# The directory is kept until the process exits, because the generated modules are imported from it.
_generated = tempfile.TemporaryDirectory(prefix="rushkv-python-")


def generate(directory, *files):
    """Generate Python code for proto files in `directory` and make it importable."""
    arguments = ["protoc", f"-I{directory}", f"--python_out={_generated.name}", f"--grpc_python_out={_generated.name}"]
    if protoc.main(arguments + [str(file) for file in files]) != 0:
        sys.exit(f"protoc failed on {files} in {directory}")
    if _generated.name not in sys.path:
        sys.path.insert(0, _generated.name)
    importlib.invalidate_caches()


def open_channel(address):
    """Open a channel. If the environment names the files with a CA and a token, use TLS and send the token."""
    if "RUSHKV_CA_FILE" not in os.environ:
        return grpc.insecure_channel(address)
    ca = pathlib.Path(os.environ["RUSHKV_CA_FILE"]).read_bytes()
    token = pathlib.Path(os.environ["RUSHKV_TOKEN_FILE"]).read_text(encoding="ascii").strip()
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(ca), grpc.access_token_call_credentials(token)
    )
    return grpc.secure_channel(address, credentials)


@contextlib.contextmanager
def connected(addresses):
    """Open a channel to each address, and wait until all are ready."""
    with contextlib.ExitStack() as stack:
        channels = [stack.enter_context(open_channel(address)) for address in addresses]
        for channel in channels:
            grpc.channel_ready_future(channel).result(timeout=10)
        yield channels


class Checks:
    """Named checks. Failures do not stop the run, and the totals are printed at the end."""

    def __init__(self):
        self.passed = 0
        self.failed = 0

    def equal(self, name, actual, expected):
        self.true(name, actual == expected, f"{actual!r} is not {expected!r}")

    def true(self, name, holds, otherwise="does not hold"):
        if holds:
            self.passed += 1
            print(f"ok      {name}")
        else:
            self.failed += 1
            print(f"FAILED  {name}: {otherwise}")

    def fails(self, name, call, code, reason, happened="no", **metadata):
        """Check that `call` fails with this code and with a google.rpc.ErrorInfo that has these values."""
        try:
            call()
        except grpc.RpcError as error:
            self.equal(f"{name}: code", error.code(), code)
            info = error_info(error)
            if info is None:
                self.true(f"{name}: has an ErrorInfo", False, f"{error.details()!r} has none")
                return
            self.equal(f"{name}: reason", (info.domain, info.reason), ("rushkv", reason))
            expected = {"happened": happened, **metadata}
            self.equal(f"{name}: metadata", {key: info.metadata.get(key) for key in expected}, expected)
            self.true(f"{name}: has a message", bool(error.details()))
        else:
            self.true(name, False, "the call succeeded")

    def end(self):
        print(f"{self.passed} passed, {self.failed} failed")
        sys.exit(1 if self.failed or not self.passed else 0)


def error_info(error):
    """Return the google.rpc.ErrorInfo from a failed call, or None."""
    status = rpc_status.from_call(error)
    for detail in status.details if status else []:
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info):
            return info
    return None
