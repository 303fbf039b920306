"""A bootable Debian root: debootstrap creates it once in the cache, and each run uses an overlay on it."""

import contextlib
import fcntl
import hashlib
import os
import pathlib
import shutil
import tempfile

from .commands import run
from .tools import CACHE

SUITE = "bookworm"
INCLUDE = ["systemd", "systemd-sysv", "dbus", "iproute2", "procps", "rpm"]


def _mirror():
    """Return the Debian mirror from apt's sources. Other systems, such as Ubuntu, get Debian's own."""
    lines = run(
        ["apt-get", "indextargets", "--format", "$(CODENAME) $(ORIGIN) $(REPO_URI)", "Created-By: Packages"]
    ).stdout.split("\n")
    rows = [line.split() for line in lines if len(line.split()) == 3]
    for row in rows:
        if row[0] == SUITE and row[1] == "Debian":
            return row[2]
    return "http://deb.debian.org/debian"


def _base():
    """Return the cached root. Create it if it does not exist. A lock ensures that only one process does so."""
    arch = run(["dpkg", "--print-architecture"]).stdout.strip()
    tag = hashlib.sha256(" ".join(INCLUDE).encode()).hexdigest()[:8]
    base = CACHE / f"root-{SUITE}-{arch}-{tag}"
    base.parent.mkdir(parents=True, exist_ok=True)
    with open(base.with_suffix(".lock"), "w", encoding="ascii") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not base.is_dir():
            part = base.with_suffix(".part")
            shutil.rmtree(part, ignore_errors=True)
            print(f"debootstrap {SUITE} into {base} (once, about a minute)")
            run(
                ["debootstrap", "--variant=minbase", f"--include={','.join(INCLUDE)}", SUITE, part, _mirror()],
                timeout=600,
            )
            shutil.rmtree(part / "var/cache/apt/archives", ignore_errors=True)
            part.rename(base)
    return base


@contextlib.contextmanager
def root_copy(name="box"):
    """Create a writable root with this host name: an overlay on the cached one, which is removed at the end."""
    base = _base()
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="rushkv-root-", dir="/var/tmp"))
    root = scratch / "root"
    try:
        for part in ("root", "upper", "work"):
            (scratch / part).mkdir()
        layers = f"lowerdir={base},upperdir={scratch / 'upper'},workdir={scratch / 'work'}"
        run(["mount", "-t", "overlay", "overlay", "-o", layers, root])
        # Don't use the host's name. Remove /etc/hosts, because a minimal Debian has none.
        (root / "etc/hostname").write_text(f"{name}\n", encoding="ascii")
        (root / "etc/hosts").unlink(missing_ok=True)
        yield root
    finally:
        if os.path.ismount(root):
            run(["umount", root], ok=None)
        if os.path.ismount(root):
            run(["umount", "--lazy", root])
        run(["rm", "-rf", "--one-file-system", scratch], timeout=120)
