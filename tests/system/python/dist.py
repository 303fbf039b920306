#!/usr/bin/env python3
"""Checks the files of `make release`: that they are complete, and that the programs and the wheel run on glibc 2.28."""

import json
import pathlib
import platform
import re
import shlex
import sys
import tarfile
import tempfile
import zipfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import REPO, Failed, check, finish, live_cluster, run
from harness.control_plane import CACHE

DIST = REPO / "dist"
PROGRAMS = ["rushkv", "rushkvctl", "rushkv-cli"]
GLIBC = (2, 28)
# The C library of RHEL 8, and a linter for workflows.
TOOLS = CACHE / "dist"
PACKAGES = ["sysroot_linux-64=2.28", "actionlint"]
LIBRARIES = TOOLS / "x86_64-conda-linux-gnu/sysroot/lib64"

VERSION = re.search(r'^version = "(.*)"', (REPO / "Cargo.toml").read_text(), re.MULTILINE)[1]
TARBALL = f"rushkv-{VERSION}-linux-x86_64"
DEB = f"rushkv_{VERSION}-1_amd64.deb"
RPM = f"rushkv-{VERSION}-1.x86_64.rpm"
WHEEL = f"rushkv-{VERSION}-cp310-abi3-manylinux_2_28_x86_64.whl"
CHART = f"rushkv-{VERSION}.tgz"
LICENCES = f"rushkv-{VERSION}-licenses.txt"
# Each bill of materials, with the flags that select its crate.
BILLS = {
    f"rushkv-{VERSION}.cdx.json": ["--package=rushkv"],
    f"rushkv-tools-{VERSION}.cdx.json": ["--package=rushkv-tools", "--features=s3"],
}
FILES = {f"{TARBALL}.tar.gz", f"rushkv-{VERSION}-debug-symbols.tar.gz", DEB, RPM, WHEEL, CHART, LICENCES, *BILLS}


def check_glibc(binary):
    symbols = run(["objdump", "-T", binary]).stdout
    needed = max(tuple(map(int, version.split("."))) for version in re.findall(r"GLIBC_([0-9.]+)", symbols))
    if needed > GLIBC:
        raise Failed(f"{binary.name} needs glibc {needed}")


def on_old_glibc(program, scratch):
    """Return a script that runs the program with the loader and the libraries of glibc 2.28."""
    script = scratch / f"old-{program.name}"
    argv = [LIBRARIES / "ld-linux-x86-64.so.2", "--inhibit-cache", "--library-path", LIBRARIES, program]
    script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, argv))} "$@"\n')
    script.chmod(0o755)
    return script


def programs(scratch):
    run(["tar", "--extract", "--file", DIST / f"{TARBALL}.tar.gz"], cwd=scratch)
    unpacked = scratch / TARBALL
    with check("the tarball, the .deb and the .rpm have the same programs, and the licences of their dependencies"):
        run(["dpkg-deb", "--extract", DIST / DEB, scratch / "deb"])
        (scratch / "rpm").mkdir()
        run(["sh", "-c", 'rpm2cpio "$0" | cpio -id --quiet', DIST / RPM], cwd=scratch / "rpm")
        for name in PROGRAMS:
            for package in ("deb", "rpm"):
                run(["cmp", unpacked / "bin" / name, scratch / package / "usr/bin" / name])
        for folder in (unpacked, scratch / "deb/usr/share/doc/rushkv/licenses", scratch / "rpm/usr/share/licenses/rushkv"):
            run(["cmp", DIST / LICENCES, folder / "THIRD-PARTY-LICENSES"])
    with check("the packages ask for no newer glibc than 2.28"):
        assert "libc6 (>= 2.28)" in run(["dpkg-deb", "--field", DIST / DEB, "Depends"]).stdout
        requires = run(["rpm", "--query", "--package", "--requires", DIST / RPM]).stdout
        assert max(int(minor) for minor in re.findall(r"GLIBC_2\.(\d+)", requires)) <= GLIBC[1], requires
    with check("three nodes and both tools run on glibc 2.28"):
        for name in PROGRAMS:
            check_glibc(unpacked / "bin" / name)
        server, ctl, cli = (on_old_glibc(unpacked / "bin" / name, scratch) for name in PROGRAMS)
        with live_cluster(3, program=server) as nodes:
            maps = pathlib.Path(f"/proc/{nodes[0].process.pid}/maps").read_text()
            assert "libc-2.28.so" in maps, maps
            # A name, because the C library resolves it.
            run([cli, "--server", f"localhost:{nodes[0].port}", "put", "greeting", "hello"])
            assert run([cli, "--server", nodes[1].address, "get", "greeting"]).stdout.strip() == "hello"
            run([ctl, "--server", nodes[2].address, "backup", "create", scratch / "backups"])
    with check("the debug symbols belong to the programs"):
        with tarfile.open(DIST / f"rushkv-{VERSION}-debug-symbols.tar.gz") as symbols:
            names = symbols.getnames()
        for name in PROGRAMS:
            build_id = re.search(r"Build ID: (\w+)", run(["readelf", "--notes", unpacked / "bin" / name]).stdout)[1]
            assert f"usr/lib/debug/.build-id/{build_id[:2]}/{build_id[2:]}.debug" in names, names


def wheel(scratch):
    with check("the wheel needs only glibc 2.28, and has its licences and its bill of materials"):
        with zipfile.ZipFile(DIST / WHEEL) as archive:
            names = archive.namelist()
            check_glibc(pathlib.Path(archive.extract("rushkv/_native.abi3.so", scratch)))
        for end in ("/licenses/LICENSE", "/licenses/LICENSE-THIRD-PARTY", ".cyclonedx.json"):
            assert any(name.endswith(end) for name in names), f"no {end} in {names}"
    with check("the wheel installs without a registry, and a program uses it"), live_cluster(1) as (node,):
        run([sys.executable, "-m", "venv", scratch / "venv"])
        run([scratch / "venv/bin/pip", "install", "--no-index", DIST / WHEEL])
        program = "import rushkv; kv = rushkv.connect(); kv.put('a', 'b'); assert kv.get('a') == b'b'"
        run([scratch / "venv/bin/python", "-c", program], cwd="/", env={"RUSHKV_URL": node.address})


def main():
    if platform.machine() != "x86_64":
        raise Failed("releases are built for x86-64 only")
    if not (TOOLS / "bin/actionlint").exists():
        run(["micromamba", "create", "--yes", "--prefix", TOOLS, "--channel", "conda-forge", *PACKAGES], timeout=600)
    with check("dist/ has all files, and a correct checksum for each", needed=True):
        report = run(["sha256sum", "--check", "SHA256SUMS"], cwd=DIST).stdout
        assert {line.removesuffix(": OK") for line in report.splitlines()} == FILES, report
        assert {path.name for path in DIST.iterdir()} == FILES | {"SHA256SUMS"}
    with check("each crate in the programs is in their bill of materials, and has a licence text"):
        licences = (DIST / LICENCES).read_text()
        assert "Jason Evans" in licences, "the licence of jemalloc is missing"
        for bill, flags in BILLS.items():
            components = json.loads((DIST / bill).read_text())["components"]
            listed = {f"{component['name']} {component['version']}" for component in components}
            tree = run(["cargo", "tree", "--frozen", "--edges=normal,no-proc-macro", "--prefix=none", *flags]).stdout
            _, *crates = (" ".join(found) for found in re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
            missing = {crate for crate in crates if crate not in listed or f"\n  {crate}\n" not in licences}
            assert crates and not missing, missing
    with check("the chart has the version of the release, and its script"):
        with tarfile.open(DIST / CHART) as chart:
            assert f"appVersion: {VERSION}" in chart.extractfile("rushkv/Chart.yaml").read().decode()
            assert "rushkv/create-secrets" in chart.getnames()
    with check("actionlint accepts the workflow"):
        run([TOOLS / "bin/actionlint"])
    with tempfile.TemporaryDirectory(prefix="rushkv-dist-", dir="/var/tmp") as scratch:
        programs(pathlib.Path(scratch))
        wheel(pathlib.Path(scratch))


finish(main)
