"""Builds the Dockerfile with Buildah, and runs the image with the variables of the documented `docker run` line. Buildah needs
no container engine, but can't publish ports, so the node gets a network namespace of its own."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess

import pytest

from harness import PROGRAMS, REPO, binary, conda_environment, poll, root_copy, run

NAMESPACE = f"rushkv-container-{os.getpid()}"
INSIDE = ["nsenter", f"--net=/run/netns/{NAMESPACE}"]


def create_bases(buildah):
    """Create the base images without a registry. The one for building gets Rust as a volume."""
    with root_copy() as root:
        base = run([*buildah, "from", "scratch"]).stdout.strip()
        run([*buildah, "add", base, root, "/"], timeout=300)
    run([*buildah, "commit", base, "localhost/base"], timeout=300)
    install = "apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make"
    run([*buildah, "run", "--isolation=chroot", base, "sh", "-c", install], timeout=600)
    variables = ["PATH=/rust/bin:/usr/bin:/bin", "CARGO_HOME=/cargo", "CARGO_NET_OFFLINE=true"]
    run([*buildah, "config", *(f"--env={variable}" for variable in variables), base])
    run([*buildah, "commit", "--rm", base, "localhost/rust"], timeout=300)


def build(buildah, context):
    create_bases(buildah)
    for name in run(["git", "ls-files"]).stdout.splitlines():
        (context / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPO / name, context / name, follow_symlinks=False)
    bud = [*buildah, "bud", "--isolation=chroot", "--format=docker", "--pull-never"]
    bud += ["--build-arg=BASE=localhost/base", "--build-arg=RUST=localhost/rust", "--build-arg=MODE=dev"]
    toolchain = run(["rustc", "--print=sysroot"]).stdout.strip()
    crates = os.environ.get("CARGO_HOME", pathlib.Path.home() / ".cargo")
    run(["cargo", "fetch", "--locked"], timeout=600)
    run([*bud, f"--volume={toolchain}:/rust:ro", f"--volume={crates}:/cargo", "-t", "rushkv", context], timeout=3000)
    prebuilt = context / "prebuilt" / run(["dpkg", "--print-architecture"]).stdout.strip()
    prebuilt.mkdir(parents=True)
    for name in PROGRAMS:
        shutil.copy(binary(name), prebuilt)
    run([*bud, "--target=prebuilt", context], timeout=300)
    return json.loads(run([*buildah, "inspect", "--type=image", "rushkv"]).stdout)["Docker"]["config"]


def curl(*words):
    """Like a published port, connect to another address than the one in the URL."""
    return run(
        [*INSIDE, "curl", "-sf", "--noproxy", "*", "--connect-to", "::127.0.0.2:", "localhost:8080/v1/kv/k", *words]
    ).stdout


def nodes():
    """Return the ids of the nodes that Buildah has started for this test."""
    pids = run(["ip", "netns", "pids", NAMESPACE]).stdout.split()
    return [int(pid) for pid in pids if run(["ps", "-o", "comm=", pid], ok=None).stdout == "rushkv\n"]


def test_the_image(subtests, scratch, as_root):
    with contextlib.ExitStack() as stack:
        buildah = ["buildah", "--storage-driver=vfs", "--root", scratch / "store", "--runroot", scratch / "run"]

        # The image builds from source and from existing programs, and has one volume.
        image = build(buildah, scratch / "context")
        assert list(image["Volumes"]) == ["/data"], image

        run(["ip", "netns", "add", NAMESPACE])
        stack.callback(run, ["ip", "netns", "delete", NAMESPACE])
        run([*INSIDE, "ip", "link", "set", "lo", "up"])
        container = run([*buildah, "from", "--pull-never", "rushkv"], timeout=300).stdout.strip()
        variables = re.findall(r" -e (\S+)", (REPO / "docs/operations/container.md").read_text(encoding="utf-8"))
        options = [f"--env={it}" for it in [*variables, "RUSHKV__LOG__FORMAT=json"]]
        execute = [*INSIDE, *buildah, "run", "--isolation=chroot", *options, container]

        def is_healthy():
            return run([*execute, *image["Healthcheck"]["Test"][1:]], ok=None).returncode == 0

        for start in ("first", "second"):
            with subtests.test(f"{start} start: it becomes healthy without root, keeps its data, logs JSON and stops"):
                assert not is_healthy(), "healthy without a node"
                node = subprocess.Popen([*execute, *image["Cmd"]], stderr=subprocess.PIPE, text=True)
                try:
                    poll("the container is healthy", is_healthy, 60)
                    if start == "first":
                        curl("-X", "PUT", "-d", "kept")
                    users = run(["ps", "-o", "uid=", *nodes()]).stdout.split()
                    assert (users, curl()) == (["10001"], "kept"), users
                finally:
                    for pid in nodes():
                        os.kill(pid, signal.SIGTERM)
                log = node.communicate(timeout=60)[1]
                assert node.returncode == 0 and "stopped" in [json.loads(it)["message"] for it in log.splitlines()], log


@pytest.fixture
def compose():
    """The Compose file, as docker-compose reads it."""
    program = conda_environment("docker-compose") / "bin/docker-compose"
    return json.loads(run([program, "--profile=monitoring", "config", "--format=json"]).stdout)


def test_compose_publishes_ports_only_on_loopback_and_mounts_files_that_exist(compose):
    services = compose["services"].values()
    assert {port["host_ip"] for service in services for port in service["ports"]} == {"127.0.0.1"}
    binds = [it["source"] for service in services for it in service["volumes"] if it["type"] == "bind"]
    assert len(binds) == 2 and all(map(os.path.exists, binds)), binds


def test_only_the_documented_command_of_compose_creates_a_cluster(compose):
    assert "init" not in compose["services"]
    program = conda_environment("docker-compose") / "bin/docker-compose"
    init = json.loads(run([program, "--profile=init", "config", "--format=json"]).stdout)["services"]["init"]
    assert (init["restart"], set(init["depends_on"])) == ("no", {"kv1", "kv2", "kv3"})
    run([binary("rushkvctl"), *init["command"][1:], "--help"])


def test_the_nodes_and_prometheus_accept_their_settings_from_compose(compose, scratch):
    for name in ("kv1", "kv2", "kv3"):
        service = compose["services"][name]
        assert service["build"]["context"] == str(REPO)
        variables = {"RUSHKV__ADDR": "0.0.0.0:8080", "RUSHKV__DATA_DIR": scratch, **service["environment"]}
        run([binary("rushkv"), "--check-config"], env=variables, cwd=scratch)
    (scratch / "prometheus.yml").write_text(compose["configs"]["prometheus"]["content"])
    (scratch / "alerts.yml").symlink_to(REPO / "etc/alerts.yml")
    run(["promtool", "check", "config", scratch / "prometheus.yml"])
