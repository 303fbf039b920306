"""Tests the .deb on a booted Debian: install, crash, hang, reload, invalid configuration, upgrade, secret file, remove,
purge.
"""

import signal
import subprocess

from harness import Failed, package, poll

UNIT = "rushkv.service"
DATA = "/var/lib/rushkv"
SETTINGS = "/etc/rushkv/rushkv.toml"
SECRET = "/etc/rushkv/cluster.secret"
SOCKET = "/run/rushkv/rushkv.sock"
OVERRIDE = "/etc/rushkv/conf.d/90-test.toml"
DROP_IN = "/etc/systemd/system/rushkv.service.d/test.conf"


class Service:
    """The service in the machine."""

    def __init__(self, machine):
        self.machine = machine

    def systemctl(self, *words, timeout=100, ok=(0,)):
        return self.machine.run(["systemctl", *words], timeout=timeout, ok=ok)

    def state(self):
        names = ("ActiveState", "SubState", "MainPID", "NRestarts", "Result", "ExecMainStatus", "StatusText")
        return self.machine.show(UNIT, *names)

    def pid(self):
        return int(self.state()["MainPID"])

    def await_active(self, seconds=60, other_than=None):
        def active():
            state = self.state()
            return state["ActiveState"] == "active" and int(state["MainPID"]) not in (0, other_than) and state

        try:
            return poll("the service is active", active, seconds)
        except Failed as error:
            raise Failed(f"{error}\n{self.state()}\n{self.machine.journal(UNIT)[-3000:]}") from None

    def cli(self, *words, ok=(0,), stdin=None):
        return self.machine.run(["rushkv-cli", *words], timeout=60, ok=ok, stdin=stdin)

    def expect_value(self, key, value):
        seen = self.cli("get", key).stdout.rstrip("\n")
        assert seen == value, f"get {key}: {seen!r}, expected {value!r}"

    def await_journal(self, needle, since, seconds=20):
        try:
            return poll(
                f"the journal contains {needle!r}",
                lambda: next((line for line in self.machine.journal(UNIT, since).splitlines() if needle in line), None),
                seconds,
                every=0.3,
            )
        except Failed as error:
            raise Failed(f"{error}\n{self.machine.journal(UNIT, since)[-3000:]}") from None

    def dpkg(self, *words):
        return self.machine.run(["dpkg", *words], timeout=120).stdout


def install(subtests, node):
    machine = node.machine
    machine.copy_in(package("deb"), "/root/rushkv.deb")

    # dpkg -i does not enable or start the service, and prints the next command.
    output = node.dpkg("-i", "/root/rushkv.deb")
    assert "systemctl enable --now rushkv" in output, f"the next command is missing in:\n{output}"
    assert node.systemctl("is-enabled", UNIT, ok=None).stdout.strip() == "disabled", "enabled"
    assert node.systemctl("is-active", UNIT, ok=None).stdout.strip() == "inactive", "started"

    with subtests.test("the account exists, and the settings are valid and owned by root"):
        machine.run(["id", "rushkv"])
        owner = machine.run(["stat", "-c", "%U:%G:%a", SETTINGS, "/etc/rushkv"]).stdout.split()
        assert owner == ["root:root:644", "root:rushkv:2755"], f"owners {owner}"
        machine.run(["rushkv", "--config", SETTINGS, "--check-config"])

    # systemctl enable --now rushkv returns once the service serves.
    node.systemctl("enable", "--now", UNIT)
    node.cli("put", "first", "word")
    node.expect_value("first", "word")
    print(f"status: {node.state()['StatusText']}")
    print(machine.run(["du", "-sh", DATA]).stdout.strip())

    with subtests.test("only the account can access the data directory"):
        owner = machine.run(["stat", "-L", "-c", "%U:%a", DATA]).stdout.strip()
        assert owner == "rushkv:700", owner


def sandbox(subtests, node):
    machine = node.machine
    with subtests.test("only root and the group rushkv can use the socket for administrators"):
        owner = machine.run(["stat", "-c", "%U:%G:%a", SOCKET]).stdout.strip()
        assert owner == "rushkv:rushkv:660", owner
        node.cli("--server", f"unix:{SOCKET}", "get", "first")
    with subtests.test("the process is unprivileged: account, capabilities, seccomp, no new privileges"):
        status = machine.read_proc(node.pid(), "status")
        wanted = {"CapEff": "0" * 16, "CapBnd": "0" * 16, "NoNewPrivs": "1", "Seccomp": "2"}
        seen = {name: status[name] for name in wanted}
        assert seen == wanted, seen
        assert status["Uid"].split()[0] != "0", f"runs as {status['Uid']}"
    with subtests.test("systemd-analyze rates the running unit at 1.2 or better"):
        print(machine.run(["systemd-analyze", "security", "--threshold=12", UNIT]).stdout.strip().splitlines()[-1][2:])
    with subtests.test("probes and process metrics work in the sandbox"):
        for probe in ("livez", "readyz"):
            status, body = machine.http(f"http://127.0.0.1:9180/{probe}")
            assert status == 200, f"/{probe}: {status} {body}"
        _, body = machine.http("http://127.0.0.1:9180/metrics")
        for name in ("process_resident_memory_bytes", "process_open_fds", "process_start_time_seconds"):
            assert f"\n{name} " in body, f"no {name} in /metrics"
            assert f"\n{name} 0\n" not in body, f"{name} is 0"
    with subtests.test("the sandbox blocks no system call that the service needs"):
        log = machine.journal(UNIT)
        for line in log.splitlines():
            assert "Operation not permitted" not in line and "SIGSYS" not in line, line


def crash(subtests, node):
    machine = node.machine
    with subtests.test("after kill -9 under load, the service restarts automatically with every acknowledged write"):
        writer = (
            "i=0; while rushkv-cli put crash:$i value-$i >/dev/null 2>&1; "
            "do echo $i > /root/acknowledged; i=$((i+1)); done"
        )
        argv = ["nsenter", "-t", str(machine.pid), "-a", "--", "timeout", "20", "sh", "-c", writer]
        load = subprocess.Popen(argv, stdin=subprocess.DEVNULL)
        try:
            poll("200 writes", lambda: machine.exists("/root/acknowledged") and _last(machine) >= 200, 19)
            before = node.state()
            machine.run(["kill", "-9", before["MainPID"]])
            load.wait(30)
        finally:
            if load.poll() is None:
                load.terminate()
                load.wait(10)
        after = node.await_active(other_than=int(before["MainPID"]))
        assert int(after["NRestarts"]) == int(before["NRestarts"]) + 1, f"{before} -> {after}"
        acknowledged = _last(machine) + 1
        reader = (
            f"i=0; while [ $i -lt {acknowledged} ]; do "
            'seen=$(rushkv-cli get crash:$i); [ "$seen" = "value-$i" ] || echo "crash:$i is $seen"; i=$((i+1)); done'
        )
        wrong = machine.run(["sh", "-c", reader], timeout=120, ok=None).stdout
        assert not wrong, f"of {acknowledged} acknowledged writes:\n{wrong}"
        node.expect_value("first", "word")
        print(f"{acknowledged} writes acknowledged before the kill, none lost")


def _last(machine):
    text = machine.read("/root/acknowledged").strip()
    return int(text) if text else -1


def hang(subtests, node):
    machine = node.machine
    with subtests.test("the watchdog restarts a process that hangs (SIGSTOP)"):
        machine.put(DROP_IN, "[Service]\nWatchdogSec=3\n")
        node.systemctl("daemon-reload")
        node.systemctl("restart", UNIT)
        since = machine.now()
        before = node.await_active()
        machine.run(["kill", f"-{int(signal.SIGSTOP)}", before["MainPID"]])
        node.await_journal("Watchdog timeout", since)
        after = node.await_active(other_than=int(before["MainPID"]))
        assert int(after["NRestarts"]) >= 1, f"{before} -> {after}"
        node.expect_value("first", "word")
    with subtests.test("the watchdog does not restart a healthy process"):
        pid = node.pid()
        machine.run(["sleep", "7"])
        assert node.pid() == pid, f"pid {pid} -> {node.pid()}"
    machine.run(["rm", "-r", "/etc/systemd/system/rushkv.service.d"])
    node.systemctl("daemon-reload")


def reload(subtests, node):
    machine = node.machine
    with subtests.test("systemctl reload applies a changed log level without a restart"):
        pid = node.pid()
        since = machine.now()
        machine.put(OVERRIDE, '[log]\nlevel = "debug"\n')
        node.systemctl("reload", UNIT)
        node.await_journal("log.level", since)
        assert node.await_active()["MainPID"] == str(pid), "restarted"
        node.expect_value("first", "word")
    with subtests.test("a reload with an invalid setting fails, names the setting, and keeps the old configuration"):
        since = machine.now()
        machine.put(OVERRIDE, '[log]\nlevle = "debug"\n')
        assert node.systemctl("reload", UNIT, ok=None).returncode != 0, "the reload succeeded"
        node.await_journal("levle", since)
        assert node.await_active()["MainPID"] == str(pid), "restarted"
        node.expect_value("first", "word")


def misconfigure(subtests, node):
    machine = node.machine
    with subtests.test("a start with an invalid setting exits once with code 78 and names file, line and key"):
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        state = node.state()
        assert state["ActiveState"] == "failed" and state["ExecMainStatus"] == "78", state
        machine.run(["sleep", "3"])
        state = node.state()
        assert state["ActiveState"] == "failed" and state["NRestarts"] == "0", f"tried again: {state}"
        line = node.await_journal("levle", since)
        assert "90-test.toml:2" in machine.journal(UNIT, since), f"no file and line in: {line}"
        print(line.strip())
    with subtests.test("with a valid configuration, the service starts with its data"):
        machine.run(["rm", OVERRIDE])
        node.systemctl("start", UNIT)
        node.expect_value("first", "word")
    with subtests.test("the other engine rejects the data directory with a clear error and changes nothing"):
        machine.put(OVERRIDE, '[storage]\nengine = "sled"\n')
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        line = node.await_journal("was written with fjall", since)
        print(line.strip())
        state = node.state()
        assert state["ActiveState"] == "failed" and state["ExecMainStatus"] == "78", state
        machine.run(["rm", OVERRIDE])
        node.systemctl("start", UNIT)
        node.expect_value("first", "word")


def other_engine(subtests, node):
    """sled sets the synchronous attribute on its files (chattr +S), which the sandbox must permit."""
    machine = node.machine
    with subtests.test("sled serves in the same sandbox, and its data survives a kill -9"):
        node.systemctl("stop", UNIT, timeout=70)
        machine.run(["mv", DATA, f"{DATA}.fjall"])
        machine.put(OVERRIDE, '[storage]\nengine = "sled"\n')
        node.systemctl("start", UNIT)
        machine.run(["rushkv-cli", "put", "engine", "sled"])
        pid = node.pid()
        machine.run(["kill", "-9", str(pid)])
        node.await_active(other_than=pid)
        node.expect_value("engine", "sled")
        node.systemctl("stop", UNIT, timeout=70)
        machine.run(["rm", "-r", DATA, OVERRIDE])
        machine.run(["mv", f"{DATA}.fjall", DATA])
        node.systemctl("start", UNIT)
        node.expect_value("first", "word")


def stop(subtests, node):
    with subtests.test("systemctl stop is clean and fast enough"):
        node.systemctl("stop", UNIT, timeout=70)
        state = node.state()
        assert state["ActiveState"] == "inactive" and state["Result"] == "success", state
    with subtests.test("an upgrade leaves a stopped service stopped"):
        node.dpkg("-i", "/root/rushkv.deb")
        assert node.state()["ActiveState"] == "inactive", node.state()
    with subtests.test("an upgrade restarts a running service"):
        node.systemctl("start", UNIT)
        pid = node.pid()
        node.dpkg("-i", "/root/rushkv.deb")
        node.await_active(other_than=pid)
        node.expect_value("first", "word")
    with subtests.test("an upgrade drains the node for its restart"):
        log = node.machine.run(["rushkvctl", "audit", "-o", "plain"]).stdout
        assert "node drain" in log and "node undrain" in log, log
        nodes = node.machine.run(["rushkvctl", "node", "list", "-o", "plain"]).stdout
        assert "drained" not in nodes, nodes


def secure(subtests, node):
    machine = node.machine
    with subtests.test("a node that only this machine could reach does not open to other hosts without a secret file"):
        machine.put(OVERRIDE, 'addr = "0.0.0.0:8080"\nadvertise_addr = "localhost:8080"\n')
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        state = node.state()
        assert state["ActiveState"] == "failed" and state["ExecMainStatus"] == "78", state
        print(node.await_journal("rushkvctl secret generate", since).strip())
    with subtests.test("an upgrade does not stop a node that other hosts can reach, even if it has no secret file"):
        machine.put("/etc/rushkv/conf.d/open.toml", "security.insecure = true\n")
        node.systemctl("start", UNIT)
        machine.run(["rm", "/etc/rushkv/conf.d/open.toml"])
        pid, since = node.pid(), machine.now()
        node.dpkg("-i", "/root/rushkv.deb")
        node.await_active(other_than=pid)
        node.expect_value("first", "word")
        print(node.await_journal("everyone who can connect", since).strip())
    with subtests.test("the service can read a secret file that root creates"):
        machine.run(["rushkvctl", "secret", "generate", SECRET])
        owner = machine.run(["stat", "-c", "%U:%G:%a", SECRET]).stdout.strip()
        assert owner == "root:rushkv:640", owner
        node.systemctl("restart", UNIT)
        node.expect_value("first", "word")
    with subtests.test("while a secured node starts, the tools wait for its socket and don't try its port"):
        node.systemctl("stop", UNIT)
        errors = node.cli("get", "first", ok=(5,)).stderr
        assert f"unix:{SOCKET}" in errors, errors
        node.systemctl("start", "--no-block", UNIT)
        poll("the node answers", lambda: node.cli("get", "first", ok=None).returncode == 0, 60)
        node.await_active()
    with subtests.test("--check-config, run by root, finds a secret file that the service can't read"):
        check_config = ["rushkv", "--config", SETTINGS, "--check-config"]
        machine.run(check_config)
        machine.run(["chmod", "600", SECRET])
        print(machine.run(check_config, ok=(78,)).stderr.strip())
        machine.run(["chmod", "640", SECRET])
    with subtests.test("without its secret file, the node exits once with code 78 and names the file"):
        machine.run(["mv", SECRET, "/root/"])
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        state = node.state()
        assert state["ActiveState"] == "failed" and state["ExecMainStatus"] == "78", state
        print(node.await_journal(SECRET, since).strip())
        # Copying the file back restores the service's access.
        machine.run(["cp", "/root/cluster.secret", SECRET])
        machine.run(["rm", OVERRIDE])
        node.systemctl("start", UNIT)
        node.expect_value("first", "word")


def remove(subtests, node):
    machine = node.machine
    machine.put("/etc/rushkv/conf.d/50-own.toml", '[log]\nlevel = "info"\n')
    with subtests.test("dpkg --remove stops the service and keeps settings and data"):
        node.dpkg("--remove", "rushkv")
        assert not _processes(machine), "still running"
        for path in (SETTINGS, "/etc/rushkv/conf.d/50-own.toml"):
            assert machine.exists(path), f"{path} is gone"
        assert machine.exists(f"{DATA}/.") and machine.run(["ls", DATA]).stdout.strip(), "the data is gone"
        assert not machine.exists("/usr/lib/systemd/system/rushkv.service"), "the unit is still there"
    with subtests.test("after a new installation, the service serves the old data"):
        node.dpkg("-i", "/root/rushkv.deb")
        node.systemctl("enable", "--now", UNIT)
        node.expect_value("first", "word")
    with subtests.test(
        "dpkg --purge removes the package's settings, keeps all other files, and prints the data's location"
    ):
        output = node.dpkg("--purge", "rushkv")
        assert not _processes(machine), "still running"
        assert not machine.exists(SETTINGS), "settings are still there"
        for path in ("/etc/rushkv/conf.d/50-own.toml", SECRET):
            assert machine.exists(path), f"the admin's file {path} is gone"
        assert machine.run(["ls", DATA]).stdout.strip(), "the data is gone"
        for path in (DATA, SECRET):
            assert path in output, f"{path} is not mentioned in:\n{output}"
        assert not machine.exists("/etc/systemd/system/multi-user.target.wants/rushkv.service"), "still enabled"


def _processes(machine):
    return machine.run(["pgrep", "-x", "rushkv"], ok=None).stdout.split()


def backup(subtests, node):
    machine = node.machine
    with subtests.test("rushkv-backup.service needs only its key and its URL, and the server can read neither"):
        machine.run(["rushkvctl", "backup", "generate-key", "/etc/rushkv/backup.key"])
        machine.run(["install", "-d", "-o", "rushkv-backup", "/mnt/backups"])
        machine.run(["sed", "-i", "s|^BACKUP_URL=|&/mnt/backups|", "/etc/rushkv/backup.env"])
        machine.run(["runuser", "-u", "rushkv", "cat", "/etc/rushkv/backup.env"], ok=(1,))
        node.systemctl("start", UNIT)
        machine.run(["rushkvctl", "backup", "create", "/mnt/backups"])
        node.systemctl("enable", "--now", "rushkv-backup")
        poll(
            "a backup is running",
            lambda: "running" in machine.run(["rushkvctl", "backup", "list", "/mnt/backups"]).stdout,
            60,
        )
        node.systemctl("stop", "rushkv-backup")
        assert "warning" not in machine.journal("rushkv-backup"), machine.journal("rushkv-backup")
        machine.run(["runuser", "-u", "rushkv-backup", "rushkvctl", "backup", "verify", "/mnt/backups"])
        machine.run(["runuser", "-u", "rushkv", "cat", "/etc/rushkv/backup.key"], ok=(1,))
    with subtests.test("the backup service is no administrator, and the audit log names it"):
        node.systemctl("start", "rushkv-backup")
        pid = machine.show("rushkv-backup", "MainPID")["MainPID"]
        own_group = machine.run(["id", "-g", "rushkv-backup"]).stdout.strip()
        groups = machine.read_proc(pid, "status")["Groups"].split()
        assert set(groups) <= {own_group}, groups
        node.systemctl("stop", "rushkv-backup")
        as_service = ["runuser", "-u", "rushkv-backup", "--"]
        for socket in (SOCKET, "/run/rushkv-backup/rushkv.sock"):
            machine.run(
                [*as_service, "rushkvctl", "-s", f"unix:{socket}", "user", "add", "mallory", "--allow", "admin"],
                ok=range(1, 7),
            )
            machine.run([*as_service, "rushkv-cli", "-s", f"unix:{socket}", "put", "first", "forged"], ok=range(1, 7))
        machine.run([*as_service, "cat", SECRET], ok=(1,))
        user = "uid-" + machine.run(["id", "-u", "rushkv-backup"]).stdout.strip()
        assert user in machine.run(["rushkvctl", "audit"]).stdout, f"{user} is not in the audit log"


def standby(subtests, node):
    """The node becomes the standby of its former self."""
    machine = node.machine
    with subtests.test("rushkv-standby.service needs only the files of the backup service, and ends at the promotion"):
        node.systemctl("stop", UNIT, timeout=70)
        machine.run(["mv", DATA, f"{DATA}.first"])
        machine.put(OVERRIDE, "cluster.await_restore = true\n")
        machine.run(["sed", "-i", "s|^#RUSHKV_URL=|RUSHKV_URL=of-the-first-site|", "/etc/rushkv/backup.env"])
        node.systemctl("start", UNIT)
        node.systemctl("start", "rushkv-standby")
        poll("it follows", lambda: " s behind" in machine.run(["rushkvctl", "cluster", "health"], ok=None).stdout, 60)
        machine.run(["rushkvctl", "restore", "/mnt/backups", "--promote"])
        node.expect_value("first", "word")
        poll("it has ended", lambda: machine.show("rushkv-standby", "ActiveState")["ActiveState"] == "inactive", 60)
        machine.run(["rm", "-r", f"{DATA}.first", OVERRIDE])


def test_the_life_of_the_package(subtests, machine):
    node = Service(machine)
    install(subtests, node)
    sandbox(subtests, node)
    crash(subtests, node)
    hang(subtests, node)
    reload(subtests, node)
    misconfigure(subtests, node)
    other_engine(subtests, node)
    stop(subtests, node)
    secure(subtests, node)
    backup(subtests, node)
    standby(subtests, node)
    remove(subtests, node)
