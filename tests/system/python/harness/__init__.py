"""Shared code for the system tests: checks that print PASS or FAIL, commands with timeouts, a Debian root, and machines
that boot it with a real systemd as process 1.

Everything has a timeout, and the tests stop only processes that they have started.
"""

from .checks import Failed, check, finish, note
from .commands import REPO, free_port, packages, poll, run
from .machine import Machine
from .node import Node, binary, live_cluster, live_node
from .root import root_copy
from .switch import Switch

__all__ = [
    "Failed", "Machine", "Node", "REPO", "Switch", "binary", "check", "finish", "free_port", "live_cluster", "live_node",
    "note", "packages", "poll", "root_copy", "run",
]
