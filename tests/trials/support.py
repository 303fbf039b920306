"""What both trials need: a cluster that keeps its logs, and a directory for the results."""

import hashlib
import importlib.util
import json
import os
import shutil
import sys

from harness import REPO, WAIT_MAX, SecuredCluster, binary, run
from harness.driver import DRIVERS


def begin(trial):
    """Print what is tested, and return an empty directory for the results."""
    missing = [str(argv[0]) for argv in DRIVERS.values() if not os.path.exists(argv[0])]
    assert not missing, f"{missing[0]} does not exist: run make test-clients"
    assert importlib.util.find_spec("rushkv"), f"{sys.executable} has no module rushkv: run make test-clients"
    results = REPO / "target/trials" / trial
    shutil.rmtree(results, ignore_errors=True)
    results.mkdir(parents=True)
    print(f"commit: {run(['git', 'describe', '--always', '--dirty']).stdout.strip()}")
    # The version names no commit, so only the checksum tells two builds apart.
    for program in map(binary, ("rushkv", "rushkvctl", "rushkv-cli")):
        print(
            f"{run([program, '--version']).stdout.strip()}: {program}, SHA-256 {hashlib.sha256(program.read_bytes()).hexdigest()[:16]}"
        )
    print(f"{os.cpu_count()} cores; results: {results}")
    return results


class TrialCluster(SecuredCluster):
    """Copies the logs of its nodes into the directory `logs` at the end."""

    def __init__(self, count, logs, config=()):
        super().__init__(count, *config)
        self.logs = logs
        logs.mkdir()

    def __exit__(self, *error):
        try:
            self.kill_all()
            for node in self.nodes:
                for log in node.log_paths():
                    shutil.copy(log, self.logs)
        finally:
            super().__exit__(*error)

    def scan(self, prefix=""):
        """Return the records by their keys."""
        lines = self.cli("-o", "json", "scan", "--prefix", prefix, timeout=10 * WAIT_MAX).stdout.splitlines()
        return {record["key"]: record for record in map(json.loads, lines)}

    def values(self, prefix):
        return {key: record["value"] for key, record in self.scan(prefix).items()}


def check_logs(results):
    """Check that no program has panicked."""
    lines = [
        f"{log.name}: {line}"
        for log in sorted(results.rglob("*.log"))
        for line in log.read_text(errors="replace").splitlines()
    ]
    print(
        f"{len(lines)} log lines: {sum(' WARN ' in it for it in lines)} warnings, {sum(' ERROR ' in it for it in lines)} errors"
    )
    panics = [line for line in lines if "panicked" in line]
    assert not panics, "\n".join(panics[:10])
