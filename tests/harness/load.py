"""A load that checks whether each response is linearizable."""

import json
import os
import signal
import subprocess

from .commands import Failed


class CheckedLoad:
    """Reads and writes keys in the background until `finish` is called."""

    def __init__(self, cluster, prefix, timeout=5, **env):
        words = ["-o", "json", "bench", "--check", "--duration", "30m", "--clients", "4", "--prefix", prefix]
        self.process = subprocess.Popen(
            [cluster.tools("rushkv-cli"), "--server", cluster.servers, f"--timeout={timeout}s", *words],
            env={**os.environ, **env},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait(10)

    def finish(self):
        """Stop the load, and return its report. Fail if a response was wrong."""
        # The load stops and checks all responses. It would ignore SIGINT if this script runs as a background job.
        self.process.send_signal(signal.SIGTERM)
        out, err = self.process.communicate(timeout=300)
        if self.process.returncode != 0:
            raise Failed(f"exit code {self.process.returncode}\n{out[-3000:]}{err[-3000:]}")
        report = json.loads(out)
        print(json.dumps(report.get("check", {}))[:300])
        return report
