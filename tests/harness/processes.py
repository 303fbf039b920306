"""Pauses processes, and measures what they use."""

import contextlib
import os
import pathlib
import re
import signal

MIB = 1 << 20


def freeze(process):
    """Stop a process, and wait for that. On a busy machine, its threads can still answer a call after the signal was sent."""
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED)


def memory_mib(process):
    """Return the current and the highest resident memory."""
    status = pathlib.Path(f"/proc/{process.pid}/status").read_text(encoding="ascii")
    return tuple(int(re.search(rf"{name}:\s+(\d+) kB", status)[1]) // 1024 for name in ("VmRSS", "VmHWM"))


def resources(process):
    """Return what a running process uses."""
    directory = pathlib.Path(f"/proc/{process.pid}")
    fields = (directory / "stat").read_text().rpartition(")")[2].split()
    return {
        "cpu_seconds": (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"),
        "memory_mib": int(fields[21]) * os.sysconf("SC_PAGE_SIZE") / MIB,
        "open_files": len(os.listdir(directory / "fd")),
        "threads": int(fields[17]),
    }


def disk_mib(directory):
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += os.lstat(os.path.join(parent, name)).st_blocks
    return blocks * 512 / MIB
