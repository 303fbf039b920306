"""Tools from package registries. They are installed on first use, and kept outside the clone."""

import hashlib
import os
import pathlib
import shutil
import sys

from .commands import run

_USER_CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
CACHE = pathlib.Path(os.environ.get("CACHE") or _USER_CACHE / "rushkv")


def installed(kind, specification, install):
    """Return the directory for a specification. Unless an earlier call has completed it, call `install` with it."""
    directory = CACHE / f"{kind}-{hashlib.sha256(specification.encode()).hexdigest()[:8]}"
    if not (directory / "complete").exists():
        shutil.rmtree(directory, ignore_errors=True)
        install(directory)
        (directory / "complete").touch()
    return directory


def conda_environment(*packages):
    """Return a directory with these packages from conda-forge."""

    def install(directory):
        run(
            ["micromamba", "create", "--yes", "--prefix", directory, "--channel", "conda-forge", *packages], timeout=900
        )

    return installed("conda", " ".join(packages), install)


def python_environment(*packages):
    """Return a virtual environment with these packages from PyPI."""

    def install(directory):
        run([sys.executable, "-m", "venv", directory], timeout=300)
        run([directory / "bin/pip", "install", "--quiet", *packages], timeout=900)

    return installed("python", " ".join(packages), install)


def node_modules(project):
    """Return a directory with the packages from the lock file in `project`."""

    def install(directory):
        directory.mkdir(parents=True)
        for name in ("package.json", "package-lock.json"):
            shutil.copy(project / name, directory)
        run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=directory, timeout=400)

    specification = (project / "package-lock.json").read_text() + run(["node", "--version"]).stdout
    return installed("node", specification, install) / "node_modules"
