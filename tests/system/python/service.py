#!/usr/bin/env python3
"""Tests the .deb on a booted Debian: install, crash, hang, reload, invalid configuration, upgrade, secret file, remove,
purge.
"""

import pathlib
import signal
import subprocess
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import Failed, Machine, check, finish, note, packages, poll, root_copy

UNIT = "rushkv.service"
DATA = "/var/lib/rushkv"
SETTINGS = "/etc/rushkv/rushkv.toml"
SECRET = "/etc/rushkv/cluster.secret"
SOCKET = "/run/rushkv/rushkv.sock"
OVERRIDE = "/etc/rushkv/conf.d/90-test.toml"
DROP_IN = "/etc/systemd/system/rushkv.service.d/test.conf"


class Node:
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
        if seen != value:
            raise Failed(f"get {key}: {seen!r}, expected {value!r}")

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


def expect(what, holds):
    if not holds:
        raise Failed(what)


def install(node, package):
    machine = node.machine
    machine.copy_in(package, "/root/rushkv.deb")
    with check("dpkg -i does not enable or start the service, and prints the next command", needed=True):
        output = node.dpkg("-i", "/root/rushkv.deb")
        expect(f"the next command is missing in:\n{output}", "systemctl enable --now rushkv" in output)
        expect("enabled", node.systemctl("is-enabled", UNIT, ok=None).stdout.strip() == "disabled")
        expect("started", node.systemctl("is-active", UNIT, ok=None).stdout.strip() == "inactive")
    with check("the account exists, and the settings are valid and owned by root"):
        machine.run(["id", "rushkv"])
        owner = machine.run(["stat", "-c", "%U:%G:%a", SETTINGS, "/etc/rushkv"]).stdout.split()
        expect(f"owners {owner}", owner == ["root:root:644", "root:rushkv:2755"])
        machine.run(["rushkv", "--config", SETTINGS, "--check-config"])
    with check("systemctl enable --now rushkv returns once the service serves", needed=True):
        node.systemctl("enable", "--now", UNIT)
        node.cli("put", "first", "word")
        node.expect_value("first", "word")
        note(f"status: {node.state()['StatusText']}")
        note(machine.run(["du", "-sh", DATA]).stdout.strip())
    with check("only the account can access the data directory"):
        owner = machine.run(["stat", "-L", "-c", "%U:%a", DATA]).stdout.strip()
        expect(f"{owner}", owner == "rushkv:700")


def sandbox(node):
    machine = node.machine
    with check("only root and the group rushkv can use the socket for administrators"):
        owner = machine.run(["stat", "-c", "%U:%G:%a", SOCKET]).stdout.strip()
        expect(owner, owner == "rushkv:rushkv:660")
        node.cli("--server", f"unix:{SOCKET}", "get", "first")
    with check("the process is unprivileged: account, capabilities, seccomp, no new privileges"):
        status = machine.read_proc(node.pid(), "status")
        wanted = {"CapEff": "0" * 16, "CapBnd": "0" * 16, "NoNewPrivs": "1", "Seccomp": "2"}
        seen = {name: status[name] for name in wanted}
        expect(f"{seen}", seen == wanted)
        expect(f"runs as {status['Uid']}", status["Uid"].split()[0] != "0")
    with check("systemd-analyze rates the running unit at 1.2 or better"):
        note(machine.run(["systemd-analyze", "security", "--threshold=12", UNIT]).stdout.strip().splitlines()[-1][2:])
    with check("probes and process metrics work in the sandbox"):
        for probe in ("livez", "readyz"):
            status, body = machine.http(f"http://127.0.0.1:9180/{probe}")
            expect(f"/{probe}: {status} {body}", status == 200)
        _, body = machine.http("http://127.0.0.1:9180/metrics")
        for name in ("process_resident_memory_bytes", "process_open_fds", "process_start_time_seconds"):
            expect(f"no {name} in /metrics", f"\n{name} " in body)
            expect(f"{name} is 0", f"\n{name} 0\n" not in body)
    with check("the sandbox blocks no system call that the service needs"):
        log = machine.journal(UNIT)
        for line in log.splitlines():
            expect(line, "Operation not permitted" not in line and "SIGSYS" not in line)


def crash(node):
    machine = node.machine
    with check("after kill -9 under load, the service restarts automatically with every acknowledged write"):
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
        expect(f"{before} -> {after}", int(after["NRestarts"]) == int(before["NRestarts"]) + 1)
        acknowledged = _last(machine) + 1
        reader = (
            f"i=0; while [ $i -lt {acknowledged} ]; do "
            'seen=$(rushkv-cli get crash:$i); [ "$seen" = "value-$i" ] || echo "crash:$i is $seen"; i=$((i+1)); done'
        )
        wrong = machine.run(["sh", "-c", reader], timeout=120, ok=None).stdout
        expect(f"of {acknowledged} acknowledged writes:\n{wrong}", not wrong)
        node.expect_value("first", "word")
        note(f"{acknowledged} writes acknowledged before the kill, none lost")


def _last(machine):
    text = machine.read("/root/acknowledged").strip()
    return int(text) if text else -1


def hang(node):
    machine = node.machine
    with check("the watchdog restarts a process that hangs (SIGSTOP)"):
        machine.put(DROP_IN, "[Service]\nWatchdogSec=3\n")
        node.systemctl("daemon-reload")
        node.systemctl("restart", UNIT)
        since = machine.now()
        before = node.await_active()
        machine.run(["kill", f"-{int(signal.SIGSTOP)}", before["MainPID"]])
        node.await_journal("Watchdog timeout", since)
        after = node.await_active(other_than=int(before["MainPID"]))
        expect(f"{before} -> {after}", int(after["NRestarts"]) >= 1)
        node.expect_value("first", "word")
    with check("the watchdog does not restart a healthy process"):
        pid = node.pid()
        machine.run(["sleep", "7"])
        expect(f"pid {pid} -> {node.pid()}", node.pid() == pid)
    machine.run(["rm", "-r", "/etc/systemd/system/rushkv.service.d"])
    node.systemctl("daemon-reload")


def reload(node):
    machine = node.machine
    with check("systemctl reload applies a changed log level without a restart"):
        pid = node.pid()
        since = machine.now()
        machine.put(OVERRIDE, '[log]\nlevel = "debug"\n')
        node.systemctl("reload", UNIT)
        node.await_journal("log.level", since)
        expect("restarted", node.await_active()["MainPID"] == str(pid))
        node.expect_value("first", "word")
    with check("a reload with an invalid setting fails, names the setting, and keeps the old configuration"):
        since = machine.now()
        machine.put(OVERRIDE, '[log]\nlevle = "debug"\n')
        expect("the reload succeeded", node.systemctl("reload", UNIT, ok=None).returncode != 0)
        node.await_journal("levle", since)
        expect("restarted", node.await_active()["MainPID"] == str(pid))
        node.expect_value("first", "word")


def misconfigure(node):
    machine = node.machine
    with check("a start with an invalid setting exits once with code 78 and names file, line and key"):
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        state = node.state()
        expect(f"{state}", state["ActiveState"] == "failed" and state["ExecMainStatus"] == "78")
        machine.run(["sleep", "3"])
        state = node.state()
        expect(f"tried again: {state}", state["ActiveState"] == "failed" and state["NRestarts"] == "0")
        line = node.await_journal("levle", since)
        expect(f"no file and line in: {line}", "90-test.toml:2" in machine.journal(UNIT, since))
        note(line.strip())
    with check("with a valid configuration, the service starts with its data"):
        machine.run(["rm", OVERRIDE])
        node.systemctl("start", UNIT)
        node.expect_value("first", "word")
    with check("the other engine rejects the data directory with a clear error and changes nothing"):
        machine.put(OVERRIDE, '[storage]\nengine = "sled"\n')
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        line = node.await_journal("was written with fjall", since)
        note(line.strip())
        node.await_journal("Start request repeated too quickly", since, seconds=40)
        expect(f"{node.state()}", node.state()["ActiveState"] == "failed")
        machine.run(["rm", OVERRIDE])
        node.systemctl("reset-failed", UNIT)
        node.systemctl("start", UNIT)
        node.expect_value("first", "word")


def other_engine(node):
    """sled sets the synchronous attribute on its files (chattr +S), which the sandbox must permit."""
    machine = node.machine
    with check("sled serves in the same sandbox, and its data survives a kill -9"):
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


def stop(node):
    with check("systemctl stop is clean and fast enough"):
        node.systemctl("stop", UNIT, timeout=70)
        state = node.state()
        expect(f"{state}", state["ActiveState"] == "inactive" and state["Result"] == "success")
    with check("an upgrade leaves a stopped service stopped"):
        node.dpkg("-i", "/root/rushkv.deb")
        expect(f"{node.state()}", node.state()["ActiveState"] == "inactive")
    with check("an upgrade restarts a running service"):
        node.systemctl("start", UNIT)
        pid = node.pid()
        node.dpkg("-i", "/root/rushkv.deb")
        node.await_active(other_than=pid)
        node.expect_value("first", "word")
    with check("an upgrade drains the node for its restart"):
        log = node.machine.run(["rushkvctl", "audit", "-o", "plain"]).stdout
        expect(log, "node drain" in log and "node undrain" in log)
        nodes = node.machine.run(["rushkvctl", "node", "list", "-o", "plain"]).stdout
        expect(nodes, "drained" not in nodes)


def secure(node):
    machine = node.machine
    # systemd permits five starts within 30 seconds. This command resets the counter.
    node.systemctl("reset-failed", UNIT)
    with check("a node that only this machine could reach does not open to other hosts without a secret file"):
        machine.put(OVERRIDE, 'addr = "0.0.0.0:8080"\nadvertise_addr = "localhost:8080"\n')
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        state = node.state()
        expect(f"{state}", state["ActiveState"] == "failed" and state["ExecMainStatus"] == "78")
        note(node.await_journal("rushkvctl secret generate", since).strip())
    with check("an upgrade does not stop a node that other hosts can reach, even if it has no secret file"):
        # Earlier versions did not record who could reach the node.
        machine.run(["rm", f"{DATA}/ACCESS"])
        node.systemctl("reset-failed", UNIT)
        node.systemctl("start", UNIT)
        pid, since = node.pid(), machine.now()
        node.dpkg("-i", "/root/rushkv.deb")
        node.await_active(other_than=pid)
        node.expect_value("first", "word")
        note(node.await_journal("everyone who can connect", since).strip())
    with check("the service can read a secret file that root creates"):
        machine.run(["rushkvctl", "secret", "generate", SECRET])
        owner = machine.run(["stat", "-c", "%U:%G:%a", SECRET]).stdout.strip()
        expect(owner, owner == "root:rushkv:640")
        node.systemctl("restart", UNIT)
        node.expect_value("first", "word")
    with check("while a secured node starts, the tools wait for its socket and don't try its port"):
        node.systemctl("stop", UNIT)
        errors = node.cli("get", "first", ok=(5,)).stderr
        expect(errors, f"unix:{SOCKET}" in errors)
        node.systemctl("reset-failed", UNIT)
        node.systemctl("start", "--no-block", UNIT)
        poll("the node answers", lambda: node.cli("get", "first", ok=None).returncode == 0, 60)
        node.await_active()
    with check("--check-config, run by root, finds a secret file that the service can't read"):
        check_config = ["rushkv", "--config", SETTINGS, "--check-config"]
        machine.run(check_config)
        machine.run(["chmod", "600", SECRET])
        note(machine.run(check_config, ok=(78,)).stderr.strip())
        machine.run(["chmod", "640", SECRET])
    with check("without its secret file, the node exits once with code 78 and names the file"):
        machine.run(["mv", SECRET, "/root/"])
        since = machine.now()
        node.systemctl("restart", UNIT, ok=None)
        state = node.state()
        expect(f"{state}", state["ActiveState"] == "failed" and state["ExecMainStatus"] == "78")
        note(node.await_journal(SECRET, since).strip())
        # Copying the file back restores the service's access.
        machine.run(["cp", "/root/cluster.secret", SECRET])
        machine.run(["rm", OVERRIDE])
        node.systemctl("reset-failed", UNIT)
        node.systemctl("start", UNIT)
        node.expect_value("first", "word")


def remove(node):
    machine = node.machine
    machine.put("/etc/rushkv/conf.d/50-own.toml", '[log]\nlevel = "info"\n')
    with check("dpkg --remove stops the service and keeps settings and data"):
        node.dpkg("--remove", "rushkv")
        expect("still running", not _processes(machine))
        for path in (SETTINGS, "/etc/rushkv/conf.d/50-own.toml"):
            expect(f"{path} is gone", machine.exists(path))
        expect("the data is gone", machine.exists(f"{DATA}/.") and machine.run(["ls", DATA]).stdout.strip())
        expect("the unit is still there", not machine.exists("/usr/lib/systemd/system/rushkv.service"))
    with check("after a new installation, the service serves the old data"):
        node.dpkg("-i", "/root/rushkv.deb")
        node.systemctl("enable", "--now", UNIT)
        node.expect_value("first", "word")
    with check("dpkg --purge removes the package's settings, keeps all other files, and prints the data's location"):
        output = node.dpkg("--purge", "rushkv")
        expect("still running", not _processes(machine))
        expect("settings are still there", not machine.exists(SETTINGS))
        for path in ("/etc/rushkv/conf.d/50-own.toml", SECRET):
            expect(f"the admin's file {path} is gone", machine.exists(path))
        expect("the data is gone", machine.run(["ls", DATA]).stdout.strip())
        for path in (DATA, SECRET):
            expect(f"{path} is not mentioned in:\n{output}", path in output)
        expect("still enabled", not machine.exists("/etc/systemd/system/multi-user.target.wants/rushkv.service"))


def _processes(machine):
    return machine.run(["pgrep", "-x", "rushkv"], ok=None).stdout.split()


def backup(node):
    machine = node.machine
    with check("rushkv-backup.service needs only its key and its URL, and the server can read neither"):
        machine.run(["rushkvctl", "backup", "generate-key", "/etc/rushkv/backup.key"])
        machine.run(["install", "-d", "-o", "rushkv-backup", "/mnt/backups"])
        machine.run(["sed", "-i", "s|^BACKUP_URL=|&/mnt/backups|", "/etc/rushkv/backup.env"])
        machine.run(["runuser", "-u", "rushkv", "cat", "/etc/rushkv/backup.env"], ok=(1,))
        node.systemctl("start", UNIT)
        machine.run(["rushkvctl", "backup", "create", "/mnt/backups"])
        node.systemctl("enable", "--now", "rushkv-backup")
        poll("a backup is running", lambda: "running" in machine.run(["rushkvctl", "backup", "list", "/mnt/backups"]).stdout, 60)
        node.systemctl("stop", "rushkv-backup")
        expect(machine.journal("rushkv-backup"), "warning" not in machine.journal("rushkv-backup"))
        machine.run(["runuser", "-u", "rushkv-backup", "rushkvctl", "backup", "verify", "/mnt/backups"])
        machine.run(["runuser", "-u", "rushkv", "cat", "/etc/rushkv/backup.key"], ok=(1,))
    with check("the backup service is no administrator, and the audit log names it"):
        node.systemctl("start", "rushkv-backup")
        pid = machine.show("rushkv-backup", "MainPID")["MainPID"]
        own_group = machine.run(["id", "-g", "rushkv-backup"]).stdout.strip()
        groups = machine.read_proc(pid, "status")["Groups"].split()
        expect(f"{groups}", set(groups) <= {own_group})
        node.systemctl("stop", "rushkv-backup")
        as_service = ["runuser", "-u", "rushkv-backup", "--"]
        for socket in (SOCKET, "/run/rushkv-backup/rushkv.sock"):
            machine.run([*as_service, "rushkvctl", "-s", f"unix:{socket}", "user", "add", "mallory", "--allow", "admin"], ok=range(1, 7))
            machine.run([*as_service, "rushkv-cli", "-s", f"unix:{socket}", "put", "first", "forged"], ok=range(1, 7))
        machine.run([*as_service, "cat", SECRET], ok=(1,))
        user = "uid-" + machine.run(["id", "-u", "rushkv-backup"]).stdout.strip()
        expect(f"{user} is not in the audit log", user in machine.run(["rushkvctl", "audit"]).stdout)


def main():
    package = packages("deb")
    with root_copy() as root:
        with Machine(root) as machine:
            with check("Debian boots with systemd as process 1"):
                note(machine.run(["systemctl", "--version"]).stdout.splitlines()[0])
            node = Node(machine)
            install(node, package)
            sandbox(node)
            crash(node)
            hang(node)
            reload(node)
            misconfigure(node)
            other_engine(node)
            stop(node)
            secure(node)
            backup(node)
            remove(node)


finish(main)
