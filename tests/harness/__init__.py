"""What the tests, the trials and the benchmarks in Python share: commands, nodes and clusters on loopback, faults, and
machines that boot a real systemd. Only `fixtures` needs more than the standard library.

Everything has a timeout, and only processes that were started here are stopped.
"""

from .cluster import Cluster, SecuredCluster, single_node
from .commands import REPO, SLACK, WAIT_MAX, Failed, background, complaints, free_port, poll, run, temporary_directory
from .etcd_gateway import EtcdGateway
from .load import CheckedLoad
from .machine import Machine
from .node import Node
from .processes import disk_mib, freeze, memory_mib, resources
from .programs import PROGRAMS, binary, cli, ctl, glibc_needed, package
from .root import root_copy
from .switch import Switch
from .tools import conda_environment, node_modules, python_environment

__all__ = [
    "CheckedLoad",
    "Cluster",
    "EtcdGateway",
    "Failed",
    "Machine",
    "Node",
    "PROGRAMS",
    "REPO",
    "SLACK",
    "SecuredCluster",
    "Switch",
    "WAIT_MAX",
    "background",
    "binary",
    "cli",
    "complaints",
    "conda_environment",
    "ctl",
    "disk_mib",
    "free_port",
    "freeze",
    "glibc_needed",
    "memory_mib",
    "node_modules",
    "package",
    "poll",
    "python_environment",
    "resources",
    "root_copy",
    "run",
    "single_node",
    "temporary_directory",
]
