"""The programs and packages under test."""

import os
import pathlib
import re

from .commands import REPO, Failed, run

PROGRAMS = ("rushkv", "rushkvctl", "rushkv-cli")


def binary(name):
    """Return the path of a binary under test: in $RUSHKV_BIN, or where `make build` puts it."""
    path = pathlib.Path(os.environ.get("RUSHKV_BIN", REPO)).resolve() / name
    if not path.exists():
        raise Failed(f"{path} does not exist: run make build")
    return path


def ctl(*words, tools=binary, **options):
    return run([tools("rushkvctl"), *words], **options)


def cli(*words, tools=binary, **options):
    return run([tools("rushkv-cli"), *words], **options)


def package(suffix):
    """Return the only package file `*.<suffix>` in target/packages."""
    found = sorted((REPO / "target/packages").glob(f"*.{suffix}"))
    if len(found) != 1:
        raise Failed(f"target/packages has {len(found)} .{suffix} files instead of one: run make {suffix}")
    return found[0]


def glibc_needed(program):
    """Return the newest version of glibc whose symbols a program uses, such as (2, 28)."""
    symbols = run(["readelf", "--version-info", program]).stdout
    return max(tuple(map(int, version.split("."))) for version in re.findall(r"GLIBC_([0-9.]+)", symbols))
