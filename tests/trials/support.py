"""What both trials need: a cluster that keeps its logs, the resources of a process, and a directory for the results."""

import contextlib
import hashlib
import importlib.util
import json
import os
import pathlib
import shutil
import sys

REPO = pathlib.Path(__file__).resolve().parents[2]
sys.path += [str(REPO / "tests/system/python"), str(REPO / "clients/scenarios")]

from driver import DRIVERS
from harness import Failed, binary, check, note, poll, run
from secured_cluster import WAIT_MAX, SecuredCluster

MIB = 1 << 20


def begin(trial):
    """Print what is tested, and return an empty directory for the results."""
    if missing := [str(argv[0]) for argv in DRIVERS.values() if not os.path.exists(argv[0])]:
        raise Failed(f"{missing[0]} does not exist: run make test-clients")
    if not importlib.util.find_spec("rushkv"):
        raise Failed(f"{sys.executable} has no module rushkv: start the trial with target/clients/venv/bin/python")
    results = REPO / "target/trials" / trial
    shutil.rmtree(results, ignore_errors=True)
    results.mkdir(parents=True)
    note(f"commit: {run(['git', 'describe', '--always', '--dirty']).stdout.strip()}")
    # The version names no commit, so only the checksum tells two builds apart.
    for program in map(binary, ("rushkv", "rushkvctl", "rushkv-cli")):
        note(f"{run([program, '--version']).stdout.strip()}: {program}, SHA-256 {hashlib.sha256(program.read_bytes()).hexdigest()[:16]}")
    note(f"{os.cpu_count()} cores; results: {results}")
    return results


class TrialCluster(SecuredCluster):
    """Collects the logs of its nodes in the directory `logs`, because a restart overwrites them."""

    def __init__(self, count, logs, config=()):
        super().__init__(count, config=config)
        self.logs = logs
        logs.mkdir()

    def __exit__(self, *error):
        try:
            for at in range(len(self.nodes)):
                self.save_log(at)
        finally:
            super().__exit__(*error)

    def save_log(self, at):
        with open(self.logs / f"node{at + 1}.log", "ab") as saved:
            saved.write(self.nodes[at].log_path.read_bytes())

    def restart(self, at):
        self.save_log(at)
        super().restart(at)

    def restart_as_planned(self, at):
        process = self.nodes[at].process
        super().restart_as_planned(at)
        assert process.returncode == 0, f"node{at + 1} exited with {process.returncode} after SIGTERM"

    def ask(self, *words):
        return json.loads(self.ctl("--timeout", f"{WAIT_MAX}s", *words))

    def wait_for(self, *words, seconds=2 * WAIT_MAX):
        """Repeat a command of rushkvctl until it succeeds."""
        argv = [binary("rushkvctl"), "-s", self.running()[0].socket, *words]
        with contextlib.suppress(Failed):
            return poll("", lambda: run(argv, ok=None).returncode == 0, seconds, 0.5)
        # The last attempt fails with the reason.
        return run(argv)

    def scan(self, prefix=""):
        """Return the records by their keys."""
        lines = self.cli("-o", "json", "scan", "--prefix", prefix, timeout=10 * WAIT_MAX).stdout.splitlines()
        return {record["key"]: record for record in map(json.loads, lines)}

    def values(self, prefix):
        return {key: record["value"] for key, record in self.scan(prefix).items()}


def check_logs(results):
    with check("no program has panicked"):
        lines = [f"{log.name}: {line}" for log in sorted(results.rglob("*.log")) for line in log.read_text(errors="replace").splitlines()]
        note(f"{len(lines)} log lines: {sum(' WARN ' in it for it in lines)} warnings, {sum(' ERROR ' in it for it in lines)} errors")
        panics = [line for line in lines if "panicked" in line]
        assert not panics, "\n".join(panics[:10])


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
