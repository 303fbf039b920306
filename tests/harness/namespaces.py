"""Gives a test its own network and mounts."""

import contextlib
import ctypes
import os

from .commands import run

_CLONE_FS, _CLONE_NEWNS, _CLONE_NEWNET = 0x200, 0x20000, 0x40000000


def _call(name, *arguments):
    # The module os has these functions only from Python 3.12 on.
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


@contextlib.contextmanager
def isolated():
    """Move this thread into new namespaces during the block. The threads and processes that it starts stay there."""
    with contextlib.chdir("."), open("/proc/thread-self/ns/net") as network, open("/proc/thread-self/ns/mnt") as mounts:
        _call("unshare", _CLONE_NEWNS | _CLONE_NEWNET)
        try:
            run(["mount", "--make-rprivate", "/"])
            run(["ip", "link", "set", "lo", "up"])
            yield
        finally:
            # A thread can't change its mounts while it shares its root directory with others.
            _call("unshare", _CLONE_FS)
            _call("setns", mounts.fileno(), _CLONE_NEWNS)
            _call("setns", network.fileno(), _CLONE_NEWNET)
