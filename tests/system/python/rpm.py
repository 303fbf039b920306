#!/usr/bin/env python3
"""Installs and removes the .rpm with rpm on a booted Debian, so that its scriptlets run with a real systemd.

Uses `--nodeps`, because Debian's rpm database contains no packages. `packages.py` checks the dependencies.
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import Failed, Machine, check, finish, note, packages, root_copy

UNIT = "rushkv.service"
DATA = "/var/lib/rushkv"
SETTINGS = "/etc/rushkv/rushkv.toml"


def expect(what, holds):
    if not holds:
        raise Failed(what)


def scriptlets(machine, package):
    def rpm(*words):
        done = machine.run(["rpm", "--nodeps", *words], timeout=120)
        return done.stdout + done.stderr

    def get(key):
        return machine.run(["rushkv-cli", "get", key], timeout=60).stdout.rstrip("\n")

    def unit_state():
        return machine.show(UNIT, "ActiveState", "MainPID", "UnitFileState")

    machine.copy_in(package, "/root/rushkv.rpm")
    with check("rpm -i creates the account, does not start the service, and prints the next command", needed=True):
        output = rpm("-i", "/root/rushkv.rpm")
        expect(f"the next command is missing in:\n{output}", "systemctl enable --now rushkv" in output)
        machine.run(["id", "rushkv"])
        owner = machine.run(["stat", "-c", "%U:%G:%a", "/etc/rushkv"]).stdout.strip()
        expect(f"owner of /etc/rushkv: {owner}", owner == "root:rushkv:2755")
        state = unit_state()
        expect(f"{state}", state["ActiveState"] == "inactive" and state["UnitFileState"] == "disabled")
    with check("the service serves", needed=True):
        machine.run(["systemctl", "enable", "--now", UNIT], timeout=100)
        machine.run(["rushkv-cli", "put", "first", "word"])
        expect("wrong value", get("first") == "word")
    with check("rpm -V finds no modified file"):
        output = machine.run(["rpm", "-V", "--nodeps", "rushkv"], ok=None).stdout
        expect(output, not output.strip())
    with check("an upgrade restarts a running service"):
        before = unit_state()["MainPID"]
        rpm("-U", "--replacepkgs", "--force", "/root/rushkv.rpm")
        after = unit_state()
        expect(f"{before} -> {after}", after["ActiveState"] == "active" and after["MainPID"] not in ("0", before))
        expect("wrong value", get("first") == "word")
    with check("rpm -e stops the service, keeps data and modified settings, and prints the data's location"):
        machine.put(SETTINGS, machine.read(SETTINGS) + "\n# changed\n")
        output = rpm("-e", "rushkv")
        expect("still running", not machine.run(["pgrep", "-x", "rushkv"], ok=None).stdout.split())
        expect("the data is gone", machine.run(["ls", DATA]).stdout.strip())
        expect("the settings are gone", machine.read(SETTINGS + ".rpmsave").endswith("# changed\n"))
        expect("still enabled", not machine.exists("/etc/systemd/system/multi-user.target.wants/rushkv.service"))
        expect(f"{DATA} is not mentioned in:\n{output}", DATA in output)
    with check("after a new installation, the service serves the old data"):
        rpm("-i", "/root/rushkv.rpm")
        machine.run(["systemctl", "enable", "--now", UNIT], timeout=100)
        expect("wrong value", get("first") == "word")


def main():
    package = packages("rpm")
    with root_copy() as root, Machine(root) as machine:
        note(machine.run(["rpm", "--version"]).stdout.strip())
        scriptlets(machine, package)


finish(main)
