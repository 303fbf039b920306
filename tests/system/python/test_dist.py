"""Checks the files of `make release`: that they are complete, and that the programs and the wheel run on glibc 2.28."""

import json
import pathlib
import re
import shlex
import sys
import tarfile
import zipfile

import pytest

from harness import PROGRAMS, REPO, Cluster, conda_environment, glibc_needed, run

DIST = REPO / "dist"
GLIBC = (2, 28)

VERSION = re.search(r'^version = "(.*)"', (REPO / "Cargo.toml").read_text(), re.MULTILINE)[1]
TARBALL = f"rushkv-{VERSION}-linux-x86_64"
DEB = f"rushkv_{VERSION}-1_amd64.deb"
RPM = f"rushkv-{VERSION}-1.x86_64.rpm"
WHEEL = f"rushkv-{VERSION}-cp310-abi3-manylinux_2_28_x86_64.whl"
CHART = f"rushkv-{VERSION}.tgz"
LICENCES = f"rushkv-{VERSION}-licenses.txt"
# Each bill of materials, with the flags that select its crate.
BILLS = {
    f"rushkv-{VERSION}.cdx.json": ["--package=rushkv", "--features=jemalloc"],
    f"rushkv-tools-{VERSION}.cdx.json": ["--package=rushkv-tools", "--features=jemalloc,s3"],
}
FILES = {f"{TARBALL}.tar.gz", f"rushkv-{VERSION}-debug-symbols.tar.gz", DEB, RPM, WHEEL, CHART, LICENCES, *BILLS}


def on_old_glibc(program, scratch):
    """Return a script that runs the program with the loader and the libraries of glibc 2.28."""
    libraries = conda_environment("sysroot_linux-64=2.28") / "x86_64-conda-linux-gnu/sysroot/lib64"
    script = scratch / f"old-{program.name}"
    argv = [libraries / "ld-linux-x86-64.so.2", "--inhibit-cache", "--library-path", libraries, program]
    script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, argv))} "$@"\n')
    script.chmod(0o755)
    return script


@pytest.fixture
def unpacked(scratch):
    """The files of the tarball."""
    run(["tar", "--extract", "--file", DIST / f"{TARBALL}.tar.gz"], cwd=scratch)
    return scratch / TARBALL


def test_the_tarball_the_deb_and_the_rpm_have_the_same_programs_and_the_licences_of_their_dependencies(
    unpacked, scratch
):
    run(["dpkg-deb", "--extract", DIST / DEB, scratch / "deb"])
    (scratch / "rpm").mkdir()
    run(["sh", "-c", 'rpm2cpio "$0" | cpio -id --quiet', DIST / RPM], cwd=scratch / "rpm")
    for name in PROGRAMS:
        for package in ("deb", "rpm"):
            run(["cmp", unpacked / "bin" / name, scratch / package / "usr/bin" / name])
    for folder in (unpacked, scratch / "deb/usr/share/doc/rushkv/licenses", scratch / "rpm/usr/share/licenses/rushkv"):
        run(["cmp", DIST / LICENCES, folder / "THIRD-PARTY-LICENSES"])


def test_the_packages_ask_for_no_newer_glibc_than_2_28():
    assert "libc6 (>= 2.28)" in run(["dpkg-deb", "--field", DIST / DEB, "Depends"]).stdout
    requires = run(["rpm", "--query", "--package", "--requires", DIST / RPM]).stdout
    assert max(int(minor) for minor in re.findall(r"GLIBC_2\.(\d+)", requires)) <= GLIBC[1], requires


def test_three_nodes_and_both_tools_run_on_glibc_2_28(unpacked, scratch):
    for name in PROGRAMS:
        assert glibc_needed(unpacked / "bin" / name) <= GLIBC
    server, ctl, cli = (on_old_glibc(unpacked / "bin" / name, scratch) for name in PROGRAMS)
    with Cluster(3, program=server) as cluster:
        nodes = cluster.nodes
        maps = pathlib.Path(f"/proc/{nodes[0].process.pid}/maps").read_text()
        assert "libc-2.28.so" in maps, maps
        # A name, because the C library resolves it.
        run([cli, "--server", f"localhost:{nodes[0].port}", "put", "greeting", "hello"])
        assert run([cli, "--server", nodes[1].address, "get", "greeting"]).stdout.strip() == "hello"
        run([ctl, "--server", nodes[2].address, "backup", "create", scratch / "backups"])


def test_the_debug_symbols_belong_to_the_programs(unpacked):
    with tarfile.open(DIST / f"rushkv-{VERSION}-debug-symbols.tar.gz") as symbols:
        names = symbols.getnames()
    for name in PROGRAMS:
        build_id = re.search(r"Build ID: (\w+)", run(["readelf", "--notes", unpacked / "bin" / name]).stdout)[1]
        assert f"usr/lib/debug/.build-id/{build_id[:2]}/{build_id[2:]}.debug" in names, names


def test_the_wheel_needs_only_glibc_2_28_and_has_its_licences_and_its_bill_of_materials(scratch):
    with zipfile.ZipFile(DIST / WHEEL) as archive:
        names = archive.namelist()
        assert glibc_needed(pathlib.Path(archive.extract("rushkv/_native.abi3.so", scratch))) <= GLIBC
    for end in ("/licenses/LICENSE", "/licenses/LICENSE-THIRD-PARTY", ".cyclonedx.json"):
        assert any(name.endswith(end) for name in names), f"no {end} in {names}"


def test_the_wheel_installs_without_a_registry_and_a_program_uses_it(scratch, node):
    run([sys.executable, "-m", "venv", scratch / "venv"])
    run([scratch / "venv/bin/pip", "install", "--no-index", DIST / WHEEL])
    program = "import rushkv; kv = rushkv.connect(); kv.put('a', 'b'); assert kv.get('a') == b'b'"
    run([scratch / "venv/bin/python", "-c", program], cwd="/", env={"RUSHKV_URL": node.address})


def test_dist_has_all_files_and_a_correct_checksum_for_each():
    report = run(["sha256sum", "--check", "SHA256SUMS"], cwd=DIST).stdout
    assert {line.removesuffix(": OK") for line in report.splitlines()} == FILES, report
    assert {path.name for path in DIST.iterdir()} == FILES | {"SHA256SUMS"}


def test_each_crate_in_the_programs_is_in_their_bill_of_materials_and_has_a_licence_text():
    licences = (DIST / LICENCES).read_text()
    assert "Jason Evans" in licences, "the licence of jemalloc is missing"
    for bill, flags in BILLS.items():
        components = json.loads((DIST / bill).read_text())["components"]
        listed = {f"{component['name']} {component['version']}" for component in components}
        tree = run(["cargo", "tree", "--frozen", "--edges=normal,no-proc-macro", "--prefix=none", *flags]).stdout
        _, *crates = (" ".join(found) for found in re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
        missing = {crate for crate in crates if crate not in listed or f"\n  {crate}\n" not in licences}
        assert crates and not missing, missing


def test_the_chart_has_the_version_of_the_release_and_its_script():
    with tarfile.open(DIST / CHART) as chart:
        assert f"appVersion: {VERSION}" in chart.extractfile("rushkv/Chart.yaml").read().decode()
        assert "rushkv/create-secrets" in chart.getnames()


def test_actionlint_accepts_the_workflow():
    run([conda_environment("actionlint") / "bin/actionlint"])
