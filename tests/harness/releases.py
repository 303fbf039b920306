"""The programs and libraries of earlier releases. Each is built once from git, and kept outside the clone."""

import dataclasses
import os
import pathlib
import shutil
import sys

from .commands import REPO, Failed, run, temporary_directory
from .programs import PROGRAMS
from .tools import installed

# Its nodes have to run in one cluster with those of the working tree.
PREVIOUS_RELEASE = "baa6e215"
# Its data directories have format 15.
OLDEST_RELEASE = "0386c95a"

_BUILD_SECONDS = 3600
_TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", REPO / "target")).resolve()


@dataclasses.dataclass(frozen=True)
class Release:
    """A development build of a commit."""

    directory: pathlib.Path

    def binary(self, name: str) -> pathlib.Path:
        return self.directory / name

    def driver(self, library: str) -> list[str | pathlib.Path]:
        """Return the command of a library's scenario driver."""
        if library != "python":
            return [self.directory / f"{library}-driver"]
        return ["env", f"PYTHONPATH={self.directory / 'python'}", sys.executable, self.directory / "driver.py"]


def release(commit: str, with_libraries: bool = False) -> Release:
    """Return the programs of a commit. The first call builds them, which takes some minutes."""

    def install(directory: pathlib.Path) -> None:
        directory.mkdir(parents=True)
        with temporary_directory() as tree:
            _check_out(commit, tree)
            _build_programs(tree, directory)
            if with_libraries:
                _build_libraries(tree, directory)

    return Release(installed(f"release-{commit}", f"{with_libraries} {sys.version_info[:2]}", install))


def require_commit(commit: str) -> None:
    if run(["git", "cat-file", "-e", f"{commit}^{{commit}}"], ok=None).returncode != 0:
        raise Failed(f"this clone lacks the commit {commit}; run git fetch --unshallow")


def _check_out(commit: str, tree: pathlib.Path) -> None:
    require_commit(commit)
    run(["git", "archive", "--output", tree / "tree.tar", commit])
    run(["tar", "--extract", "--no-same-owner", "--file", "tree.tar"], cwd=tree)


def _copy_dependencies(source: pathlib.Path, target: pathlib.Path) -> None:
    """Copy the dependencies that cargo has built for the working tree, which saves most of the time.

    Cargo would take this project's own crates for current, and so return the new programs. They are left out.
    """
    for package in source.glob("build/*"):
        if "rushkv" not in package.name:
            shutil.copytree(package, target / "build" / package.name, symlinks=True)


def _build_programs(tree: pathlib.Path, directory: pathlib.Path) -> None:
    built = tree / "target/debug"
    _copy_dependencies(_TARGET / "debug", built)
    # With the flags of the working tree, the dependencies have the same features. The first commits lack its settings.
    flags = os.environ.get("RUSHKV_CARGO_FLAGS", "").replace("--config tests/optimised.toml", "").split()
    packages = ["--package", "rushkv", "--package", "rushkv-tools", "--package", "rushkv-client"]
    build = [os.environ.get("CARGO", "cargo"), "build", "--locked", *flags, *packages, "--bins", "--examples"]
    env = {"CARGO_TARGET_DIR": str(tree / "target"), "CARGO_INCREMENTAL": "0"}
    run(build, cwd=tree, env=env, timeout=_BUILD_SECONDS)
    for name in PROGRAMS:
        shutil.copy(built / name, directory)
    shutil.copy(built / "examples/scenario_driver", directory / "rust-driver")


def _build_libraries(tree: pathlib.Path, directory: pathlib.Path) -> None:
    go = [REPO / "clients/go/with-go", "go", "-C", tree / "clients/go/tests"]
    run([*go, "build", "-buildvcs=false", "-o", directory / "go-driver", "./driver"], timeout=_BUILD_SECONDS)

    _copy_dependencies(_TARGET / "clients/debug", tree / "target/clients/debug")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", directory / "python"]
    env = {"CARGO_TARGET_DIR": str(tree / "target/clients"), "MATURIN_PEP517_ARGS": "--profile dev"}
    run([*pip, tree / "clients/python"], env=env, timeout=_BUILD_SECONDS)
    shutil.copy(tree / "clients/python/tests/scenario_driver.py", directory / "driver.py")
