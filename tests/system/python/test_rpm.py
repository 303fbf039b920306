"""Installs and removes the .rpm with rpm on a booted Debian, so that its scriptlets run with a real systemd.

Uses `--nodeps`, because Debian's rpm database contains no packages. `test_packages.py` checks the dependencies.
"""

from harness import package

UNIT = "rushkv.service"
DATA = "/var/lib/rushkv"
SETTINGS = "/etc/rushkv/rushkv.toml"


def test_the_life_of_the_package(subtests, machine):
    def rpm(*words):
        done = machine.run(["rpm", "--nodeps", *words], timeout=120)
        return done.stdout + done.stderr

    def get(key):
        return machine.run(["rushkv-cli", "get", key], timeout=60).stdout.rstrip("\n")

    def unit_state():
        return machine.show(UNIT, "ActiveState", "MainPID", "UnitFileState")

    machine.copy_in(package("rpm"), "/root/rushkv.rpm")

    # rpm -i creates the account, does not start the service, and prints the next command.
    output = rpm("-i", "/root/rushkv.rpm")
    assert "systemctl enable --now rushkv" in output, f"the next command is missing in:\n{output}"
    machine.run(["id", "rushkv"])
    owner = machine.run(["stat", "-c", "%U:%G:%a", "/etc/rushkv"]).stdout.strip()
    assert owner == "root:rushkv:2755", f"owner of /etc/rushkv: {owner}"
    state = unit_state()
    assert state["ActiveState"] == "inactive" and state["UnitFileState"] == "disabled", state

    # The service serves.
    machine.run(["systemctl", "enable", "--now", UNIT], timeout=100)
    machine.run(["rushkv-cli", "put", "first", "word"])
    assert get("first") == "word", "wrong value"

    with subtests.test("rpm -V finds no modified file"):
        output = machine.run(["rpm", "-V", "--nodeps", "rushkv"], ok=None).stdout
        assert not output.strip(), output
    with subtests.test("an upgrade restarts a running service"):
        before = unit_state()["MainPID"]
        rpm("-U", "--replacepkgs", "--force", "/root/rushkv.rpm")
        after = unit_state()
        assert after["ActiveState"] == "active" and after["MainPID"] not in ("0", before), f"{before} -> {after}"
        assert get("first") == "word", "wrong value"
    with subtests.test("rpm -e stops the service, keeps data and modified settings, and prints the data's location"):
        machine.put(SETTINGS, machine.read(SETTINGS) + "\n# changed\n")
        output = rpm("-e", "rushkv")
        assert not machine.run(["pgrep", "-x", "rushkv"], ok=None).stdout.split(), "still running"
        assert machine.run(["ls", DATA]).stdout.strip(), "the data is gone"
        assert machine.read(SETTINGS + ".rpmsave").endswith("# changed\n"), "the settings are gone"
        assert not machine.exists("/etc/systemd/system/multi-user.target.wants/rushkv.service"), "still enabled"
        assert DATA in output, f"{DATA} is not mentioned in:\n{output}"
    with subtests.test("after a new installation, the service serves the old data"):
        rpm("-i", "/root/rushkv.rpm")
        machine.run(["systemctl", "enable", "--now", UNIT], timeout=100)
        assert get("first") == "word", "wrong value"
