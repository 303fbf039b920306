"""Builds the programs in benches/libraries, and takes samples with them.

Each takes the store (rushkv or etcd), its addresses, a file with the keys, the workload (get or put), the number of callers, and the
seconds. It warms up, and prints the operations and the seconds of its sample as JSON.
"""

import functools
import json
import sys
from collections.abc import Callable

from harness import REPO, run

from .cluster import Cluster
from .settings import COMMAND_SECONDS_MAX, SAMPLE_SECONDS, Records

SOURCES = REPO / "benches/libraries"
BUILT = REPO / "target/benches"


@functools.cache
def node() -> list[object]:
    for project in REPO / "clients/node", SOURCES / "node":
        run(["npm", "ci", "--ignore-scripts"], cwd=project, timeout=COMMAND_SECONDS_MAX)
    return ["node", SOURCES / "node/sample.ts"]


@functools.cache
def java() -> list[object]:
    client, peer = REPO / "clients/java/client", BUILT / "jetcd.classpath"
    maven = ["mvn", "--batch-mode", "--quiet", "dependency:build-classpath", "-DincludeScope=runtime"]
    run([*maven, "-Dmdep.outputFile=target/classpath", "compile"], cwd=client, timeout=COMMAND_SECONDS_MAX)
    run([*maven, f"-Dmdep.outputFile={peer}"], cwd=SOURCES / "java", timeout=COMMAND_SECONDS_MAX)
    path = f"{BUILT}:{client}/target/classes:{(client / 'target/classpath').read_text()}:{peer.read_text()}"
    run(["javac", "-cp", path, "-d", BUILT, SOURCES / "java/Sample.java"], timeout=COMMAND_SECONDS_MAX)
    return ["java", "-cp", path, "Sample"]


@functools.cache
def python() -> list[object]:
    """The environment of the tests has the library without optimisation."""
    venv = BUILT / "python"
    run([sys.executable, "-m", "venv", venv], timeout=COMMAND_SECONDS_MAX)
    install = [venv / "bin/pip", "install", "--quiet", "aetcd", REPO / "clients/python"]
    run(install, env={"CARGO_TARGET_DIR": str(REPO / "target/clients")}, timeout=COMMAND_SECONDS_MAX)
    return [venv / "bin/python", SOURCES / "python/sample.py"]


PROGRAMS: dict[str, Callable[[], list[object]]] = {"Node.js": node, "Java": java, "Python": python}


def sample(language: str, workload: str, callers: int, records: Records, cluster: Cluster) -> float:
    """Return the seconds per operation."""
    program, keys = PROGRAMS[language](), cluster.scratch / "keys"
    lines = run(cluster.generator_command("print", records)).stdout.splitlines()
    keys.write_text("".join(json.loads(line)["key"] + "\n" for line in lines))
    store = "etcd" if cluster.library == "etcd" else "rushkv"
    argv = [*program, store, ",".join(cluster.addresses), keys, workload, callers, SAMPLE_SECONDS]
    result = json.loads(run(argv, timeout=COMMAND_SECONDS_MAX).stdout)
    return float(result["seconds"] / result["operations"])
