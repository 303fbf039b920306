"""Checks the files of `make release`: that they are complete, and that the programs and the wheels run on glibc 2.28.
Those for Arm run under QEMU, also with pages of 64 KiB."""

import json
import pathlib
import re
import shlex
import sys
import tarfile
import zipfile

import pytest

from harness import PROGRAMS, REPO, CheckedLoad, Cluster, conda_environment, glibc_needed, run

DIST = REPO / "dist"
GLIBC = (2, 28)
# With such pages, QEMU 7.2 can't load the libraries of glibc 2.28, so this uses those of Debian.
LARGE_PAGES = ["qemu-aarch64", "-p", 65536, "-L", "/usr/aarch64-linux-gnu"]

VERSION = re.search(r'^version = "(.*)"', (REPO / "Cargo.toml").read_text(), re.MULTILINE)[1]
CHART = f"rushkv-{VERSION}.tgz"
LICENCES = f"rushkv-{VERSION}-licenses.txt"
# Each bill of materials, with the flags that select its crate.
BILLS = {
    f"rushkv-{VERSION}.cdx.json": ["--package=rushkv", "--features=jemalloc"],
    f"rushkv-tools-{VERSION}.cdx.json": ["--package=rushkv-tools", "--features=jemalloc,s3"],
}


class Target:
    """The files for one processor, which Debian and conda-forge have their own names for."""

    def __init__(self, processor, debian, conda):
        self.processor, self.debian, self.conda = processor, debian, conda
        self.tarball = DIST / f"rushkv-{VERSION}-linux-{processor}.tar.gz"
        self.symbols = DIST / f"rushkv-{VERSION}-debug-symbols-{processor}.tar.gz"
        self.deb = DIST / f"rushkv_{VERSION}-1_{debian}.deb"
        self.rpm = DIST / f"rushkv-{VERSION}-1.{processor}.rpm"
        self.wheel = DIST / f"rushkv-{VERSION}-cp315-abi3-manylinux_2_28_{processor}.whl"
        self.gateway_tarball = DIST / f"rushkv-etcd-{VERSION}-linux-{processor}.tar.gz"
        self.names = {path.name for path in (self.tarball, self.symbols, self.deb, self.rpm, self.wheel)}
        self.names |= {
            self.gateway_tarball.name,
            f"rushkv-etcd_{VERSION}-1_{debian}.deb",
            f"rushkv-etcd-{VERSION}-1.{processor}.rpm",
        }

    def unpack(self, scratch):
        run(["tar", "--extract", "--file", self.tarball], cwd=scratch)
        return scratch / self.tarball.name.removesuffix(".tar.gz")

    def launcher(self):
        """Return the words before a program that run it with the loader and the libraries of glibc 2.28."""
        root = conda_environment(f"sysroot_{self.conda}=2.28") / f"{self.processor}-conda-linux-gnu/sysroot"
        if self is ARM:
            return ["qemu-aarch64", "-L", root]
        return [root / "lib64/ld-linux-x86-64.so.2", "--inhibit-cache", "--library-path", root / "lib64"]

    def scripts(self, scratch, launcher=None):
        """Yield a script for each program that runs it with a launcher."""
        unpacked = self.unpack(scratch)
        for name in PROGRAMS:
            script, argv = unpacked / name, [*(launcher or self.launcher()), unpacked / "bin" / name]
            script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, argv))} "$@"\n')
            script.chmod(0o755)
            yield script


X86, ARM = Target("x86_64", "amd64", "linux-64"), Target("aarch64", "arm64", "linux-aarch64")
LIBRARIES = [f"rushkv-node-{VERSION}.tgz", f"rushkv-{VERSION}-maven.tar.gz"]
FILES = {*X86.names, *ARM.names, *LIBRARIES, CHART, LICENCES, *BILLS}


@pytest.fixture(params=[X86, ARM], ids=lambda target: target.processor)
def target(request):
    return request.param


@pytest.fixture
def unpacked(target, scratch):
    """The files of the tarball."""
    return target.unpack(scratch)


def test_the_tarball_the_deb_and_the_rpm_have_the_same_programs_and_licences(target, unpacked, scratch):
    run(["dpkg-deb", "--extract", target.deb, scratch / "deb"])
    (scratch / "rpm").mkdir()
    run(["sh", "-c", 'rpm2cpio "$0" | cpio -id --quiet', target.rpm], cwd=scratch / "rpm")
    for name in PROGRAMS:
        for package in ("deb", "rpm"):
            run(["cmp", unpacked / "bin" / name, scratch / package / "usr/bin" / name])
    for folder in (unpacked, scratch / "deb/usr/share/doc/rushkv/licenses", scratch / "rpm/usr/share/licenses/rushkv"):
        run(["cmp", DIST / LICENCES, folder / "THIRD-PARTY-LICENSES"])


def test_the_packages_ask_for_their_processor_and_glibc_2_28(target):
    assert run(["dpkg-deb", "--field", target.deb, "Architecture"]).stdout.strip() == target.debian
    assert run(["rpm", "--query", "--package", "--queryformat=%{ARCH}", target.rpm]).stdout == target.processor
    assert "libc6 (>= 2.28)" in run(["dpkg-deb", "--field", target.deb, "Depends"]).stdout
    requires = run(["rpm", "--query", "--package", "--requires", target.rpm]).stdout
    assert max(int(minor) for minor in re.findall(r"GLIBC_2\.(\d+)", requires)) <= GLIBC[1], requires


def test_three_nodes_and_both_tools_run_on_glibc_2_28(target, unpacked, scratch):
    for name in PROGRAMS:
        assert glibc_needed(unpacked / "bin" / name) <= GLIBC
    server, ctl, cli = target.scripts(scratch)
    with Cluster(3, program=server) as cluster:
        nodes = cluster.nodes
        maps = pathlib.Path(f"/proc/{nodes[0].process.pid}/maps").read_text()
        assert "libc-2.28.so" in maps, maps
        # A name, because the C library resolves it.
        run([cli, "--server", f"localhost:{nodes[0].port}", "put", "greeting", "hello"])
        assert run([cli, "--server", nodes[1].address, "get", "greeting"]).stdout.strip() == "hello"
        run([ctl, "--server", nodes[2].address, "backup", "create", scratch / "backups"])


def test_the_server_and_rushkvctl_have_jemalloc(unpacked):
    for name in ("rushkv", "rushkvctl"):
        assert "_rjem_malloc" in run(["readelf", "--wide", "--symbols", unpacked / "bin" / name]).stdout


def test_the_debug_symbols_belong_to_the_programs(target, unpacked):
    with tarfile.open(target.symbols) as symbols:
        names = symbols.getnames()
    for name in PROGRAMS:
        build_id = re.search(r"Build ID: (\w+)", run(["readelf", "--notes", unpacked / "bin" / name]).stdout)[1]
        assert f"usr/lib/debug/.build-id/{build_id[:2]}/{build_id[2:]}.debug" in names, names


def test_the_wheel_needs_only_glibc_2_28_and_has_its_licences_and_its_bill_of_materials(target, scratch):
    with zipfile.ZipFile(target.wheel) as archive:
        names = archive.namelist()
        assert glibc_needed(pathlib.Path(archive.extract("rushkv/_native.abi3.so", scratch))) <= GLIBC
    for end in ("/licenses/LICENSE", "/licenses/LICENSE-THIRD-PARTY", ".cyclonedx.json"):
        assert any(name.endswith(end) for name in names), f"no {end} in {names}"


USE_LIBRARY = "import rushkv; kv = rushkv.connect(); kv.put('a', 'b'); assert kv.get('a') == b'b'"


def test_the_wheel_installs_without_a_registry_and_a_program_uses_it(scratch, node):
    run([sys.executable, "-m", "venv", scratch / "venv"])
    run([scratch / "venv/bin/pip", "install", "--no-index", X86.wheel])
    run([scratch / "venv/bin/python", "-c", USE_LIBRARY], cwd="/", env={"RUSHKV_URL": node.address})


def test_a_python_for_arm_uses_its_wheel(scratch, node):
    python = conda_environment(f"--platform={ARM.conda}", "--no-pyc", "python=3.15") / "bin/python"
    with zipfile.ZipFile(ARM.wheel) as archive:
        archive.extractall(scratch)
    run([*ARM.launcher(), python, "-c", USE_LIBRARY], cwd=scratch, env={"RUSHKV_URL": node.address})


def test_an_arm_node_serves_with_two_x86_nodes(engine, scratch):
    (arm_server, *_), (x86_server, *_) = ARM.scripts(scratch, LARGE_PAGES), X86.scripts(scratch)
    with Cluster(3, engine, program=x86_server) as cluster, CheckedLoad(cluster, "load/") as load:
        arm, x86, _ = cluster.nodes
        cluster.cli("put", "before", "x86")
        arm.program = arm_server
        arm.restart()
        # Each write now needs the Arm node.
        x86.stop()
        for number in range(50):
            arm.cli("--timeout=30s", "put", f"key-{number}", "arm")
        x86.start()
        cluster.wait_for("cluster", "health")
        assert arm.cli("get", "--stale", "before").stdout == "x86"
        assert len(x86.cli("scan", "key-", "--keys-only").stdout.split()) == 50
        load.finish()
        cluster.wait_for("partition", "check")


def test_an_arm_node_opens_the_fixtures(scratch):
    server, *_ = ARM.scripts(scratch, LARGE_PAGES)
    run(["make", "test-slow", "ONLY=compatibility::data::"], env={"RUSHKV_PROGRAM": str(server)}, timeout=3000)


def test_the_gateway_for_etcd_runs_and_has_its_licences(target, scratch):
    run(["tar", "--extract", "--strip-components=1", "--file", target.gateway_tarball], cwd=scratch)
    launcher = ["qemu-aarch64"] if target is ARM else []
    assert run([*launcher, scratch / "bin/rushkv-etcd", "--version"]).stdout.startswith(f"rushkv-etcd {VERSION},")
    assert "go.etcd.io/etcd/api/v3" in (scratch / "THIRD-PARTY-LICENSES").read_text()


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


def test_zizmor_finds_no_weakness_in_the_workflow():
    run([conda_environment("zizmor") / "bin/zizmor", "--offline", REPO / ".github"])
