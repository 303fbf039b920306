"""Gives a test its own network and mounts."""

import contextlib
import os

from .commands import run


@contextlib.contextmanager
def isolated():
    """Move this thread into new namespaces during the block. The threads and processes that it starts stay there."""
    with contextlib.chdir("."), open("/proc/thread-self/ns/net") as network, open("/proc/thread-self/ns/mnt") as mounts:
        os.unshare(os.CLONE_NEWNS | os.CLONE_NEWNET)
        try:
            run(["mount", "--make-rprivate", "/"])
            run(["ip", "link", "set", "lo", "up"])
            yield
        finally:
            # A thread can't change its mounts while it shares its root directory with others.
            os.unshare(os.CLONE_FS)
            os.setns(mounts, os.CLONE_NEWNS)
            os.setns(network, os.CLONE_NEWNET)
