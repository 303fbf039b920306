"""The generated code. The library has taken the name `rushkv`, so the package of `rushkv.v1` becomes `stock.v1`."""

import importlib
import sys

import pytest

from harness import REPO, run, temporary_directory


def _generate(proto):
    """Return the modules with the messages and with the stubs of a file."""
    with temporary_directory() as directory, pytest.MonkeyPatch.context() as patch:
        outputs = [f"--python_out={directory}", f"--grpc_python_out={directory}"]
        files = ["rushkv.proto", "rushkv/v1/kv.proto", "rushkv/v1/cluster.proto"]
        run([sys.executable, "-m", "grpc_tools.protoc", "-I.", *outputs, *files], cwd=REPO / "proto")
        for file in (directory / "rushkv").rename(directory / "stock").rglob("*.py"):
            file.write_text(file.read_text().replace("from rushkv.v1 import", "from stock.v1 import"))
        patch.syspath_prepend(directory)
        return importlib.import_module(f"{proto}_pb2"), importlib.import_module(f"{proto}_pb2_grpc")


rushkv_pb2, rushkv_pb2_grpc = _generate("rushkv")
kv_pb2, kv_pb2_grpc = _generate("stock.v1.kv")
cluster_pb2, cluster_pb2_grpc = _generate("stock.v1.cluster")
