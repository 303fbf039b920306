"""Files as people save them, words as they type them, and hints as they paste them."""

import json
import os
import pathlib
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator

import pytest

from harness import Node, SecuredCluster, binary, cli, ctl, run

SAVED: dict[str, Callable[[str], bytes]] = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "a byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "blank lines": lambda text: f"\n{text}\n\n".encode(),
    "trailing blanks": lambda text: text.replace("\n", " \t\n").encode(),
    "no last line break": lambda text: text.rstrip("\n").encode(),
}
ETCD = '{"header":{},"kvs":[{"key":"aS9r","value":"Wm/Dqw=="}],"count":1}\n'


@pytest.fixture(scope="module")
def cluster() -> Iterator[SecuredCluster]:
    with SecuredCluster(1, "cluster.partitions=2", rules=["read,write app/*"]) as running:
        yield running


def save(path: pathlib.Path, content: bytes) -> pathlib.Path:
    path.write_bytes(content)
    path.chmod(0o600)
    return path


def batch(cluster: SecuredCluster, file: pathlib.Path, *flags: str) -> subprocess.CompletedProcess[bytes]:
    argv = [str(binary("rushkv-cli")), "-s", cluster.nodes[0].socket, "-batch", *flags]
    return subprocess.run(argv, input=file.read_bytes(), capture_output=True, timeout=60, check=False)


@pytest.mark.parametrize("form", SAVED)
def test_records_and_commands_are_read_as_saved(cluster: SecuredCluster, tmp_path: pathlib.Path, form: str) -> None:
    cluster.cli("put", "i/k", "Zoë")
    inputs: list[tuple[str, Callable[[pathlib.Path], object]]] = [
        ('{"key":"i/k","value":"Zoë"}\n', lambda file: cluster.cli("import", file)),
        (cluster.cli("export", "--prefix", "i/", "-").stdout, lambda file: cluster.cli("import", file)),
        (ETCD, lambda file: cluster.cli("import", "--format", "etcd", file)),
        ("put i/k Zoë\n", lambda file: batch(cluster, file).check_returncode()),
        ("put i/k Zoë\n", lambda file: batch(cluster, file, "--in-flight=2").check_returncode()),
    ]
    for text, use in inputs:
        cluster.cli("delete", "i/k")
        use(save(tmp_path / "input", SAVED[form](text)))
        assert cluster.cli("get", "i/k").stdout == "Zoë", text


@pytest.mark.parametrize("form", SAVED)
def test_settings_and_credentials_are_read_as_saved(cluster: SecuredCluster, tmp_path: pathlib.Path, form: str) -> None:
    def saved(name: str, text: str) -> pathlib.Path:
        return save(tmp_path / name, SAVED[form](text))

    server = ["-s", cluster.nodes[0].address]
    ca, token = saved("ca", cluster.ca_file.read_text()), saved("token", f"{cluster.token}\n")
    cli(*server, "--ca-file", ca, "--token-file", token, "put", "app/k", "v")
    ctl(*server, "--secret-file", saved("secret", (cluster.scratch / "secret").read_text()), "user", "list")
    users = '[users.app]\nallow = ["read,write app/*"]\ntoken_files = ["{}"]\n'
    clean = save(tmp_path / "clean", users.format(cluster.files["RUSHKV_TOKEN_FILE"]).encode())
    expected = cluster.ask("user", "apply", clean, "--dry-run")
    assert cluster.ask("user", "apply", saved("users", users.format("token")), "--dry-run") == expected
    settings = saved("settings", 'node_id = "saved"\n[cluster]\npartitions = 4\n')
    assert 'partitions = "4"' in run([binary("rushkv"), "--config", settings, "--print-config"]).stdout

    ctl("backup", "generate-key", tmp_path / "key")
    cluster.ctl("backup", "create", tmp_path / "backups", "--key-file", tmp_path / "key")
    ctl("backup", "verify", tmp_path / "backups", "--key-file", saved("saved-key", (tmp_path / "key").read_text()))

    key, certificate = tmp_path / "tls.key", tmp_path / "tls.crt"
    request = shlex.split("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost")
    run([*request, "-keyout", key, "-out", certificate])
    files = [
        f"tls.{name}_file={saved(name + '.pem', file.read_text())}"
        for name, file in [("key", key), ("cert", certificate)]
    ]
    with Node(tmp_path / "node", "cluster.partitions=1", f"security.secret_file={tmp_path / 'secret'}", *files):
        pass


def test_another_encoding_is_refused_with_its_line(cluster: SecuredCluster, tmp_path: pathlib.Path) -> None:
    records = save(tmp_path / "records", '{"key":"c/1","value":""}\n{"key":"c/2","value":"ë"}'.encode("cp1252"))
    assert "line 2: the line is not UTF-8" in cluster.cli("import", records, ok=(2,)).stderr
    stopped = batch(cluster, save(tmp_path / "batch", "put c/1 a\nput c/2 ë\n".encode("cp1252")))
    assert stopped.returncode == 1
    assert b"stopped before line 2, which is not UTF-8" in stopped.stderr


@pytest.mark.parametrize("path", ["data\r", "data ", " data", '"data"', "~/data", "$HOME/data"])
def test_a_path_with_stray_characters_creates_nothing(
    cluster: SecuredCluster, tmp_path: pathlib.Path, path: str
) -> None:
    socket = ["-s", cluster.nodes[0].socket]
    for program, *words in [
        ["rushkv", "-port=0", "-data"],
        ["rushkvctl", *socket, "backup", "create"],
        ["rushkvctl", "backup", "generate-key"],
        ["rushkvctl", "secret", "generate"],
        ["rushkv-cli", *socket, "export"],
        ["rushkv-cli", *socket, "watch", "--position-file"],
    ]:
        refused = run([binary(program), *words, path], cwd=tmp_path, ok=(1, 2, 78))
        assert "the path " in refused.stderr, words
    assert not list(tmp_path.iterdir())


def test_printed_rules_and_quotas_can_be_typed_back(cluster: SecuredCluster) -> None:
    cluster.add_user("odd", 'read " a*b"*', "Read, write dom\\user/* \r")
    rules = ['read " a*b"*', "read,write dom\\user/*"]
    assert "; ".join(rules) in cluster.ctl("-o", "table", "user", "list").stdout
    assert "only stand at the end" in cluster.ctl("user", "allow", "odd", "read a/*/b/*", ok=(2,)).stderr
    for pattern in ['" a "*', "dom\\user/*"]:
        cluster.ctl("quota", "set", f" {pattern} ", "1 GB ")
        assert pattern in cluster.ctl("-o", "table", "quota", "list").stdout
        cluster.ctl("quota", "remove", pattern)


@pytest.mark.parametrize("key", ["*", "*\0", "it's $(x)", "\x1b[2J\n", " a/ b"])
def test_a_pasted_hint_allows_only_its_key(cluster: SecuredCluster, key: str) -> None:
    def write(name: str) -> subprocess.CompletedProcess[str]:
        record = json.dumps({"key": name, "value": ""})
        return cli("import", "-", stdin=record, env={"RUSHKV_URL": cluster.url}, ok=None)

    refusal = write(key).stderr
    assert "\x1b" not in refusal
    hint = re.search(r"run: (rushkvctl .*)", refusal)
    assert bool(hint) == ("\0" not in key), refusal
    if hint:
        path = f"{binary('rushkvctl').parent}:{os.environ['PATH']}"
        run(["bash", "-c", hint[1]], env={"RUSHKV_SERVER": cluster.nodes[0].socket, "PATH": path})
        assert write(key).returncode == 0
    assert write("payroll/1").returncode == 2


def test_a_resumed_import_notices_a_changed_line(tmp_path: pathlib.Path) -> None:
    lines = "".join(json.dumps({"key": f"app/{number:04}", "value": "x" * 50}) + "\n" for number in range(2000))
    lines += '{"key":"other","value":""}\n'
    file = save(tmp_path / "records", lines.encode("utf-16"))
    with SecuredCluster(1, "cluster.partitions=1", rules=["write app/*"]) as own:
        cli("import", file, "--in-flight=1", "--batch-keys=100", env={"RUSHKV_URL": own.url}, ok=(2,))
        save(file, lines.replace("app/1500", "app/new!").encode("utf-16"))
        assert "the input has changed" in own.cli("import", file, "--resume", ok=(2,)).stderr
        save(file, lines.encode("utf-16"))
        assert "resuming after line 2000" in own.cli("import", file, "--resume").stderr
