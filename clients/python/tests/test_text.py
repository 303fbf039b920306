"""Variables, paths, times and addresses as people type them."""

import pathlib
import re

import pytest
from django.core.exceptions import ImproperlyConfigured

import rushkv
import rushkv.django
from harness import REPO, WAIT_MAX, SecuredCluster
from rushkv.testing import Node

VARIABLES = ["RUSHKV_URL", "RUSHKV_SERVER", "RUSHKV_CA_FILE", "RUSHKV_TOKEN_FILE"]


def forms(kind: str) -> list[tuple[str, str]]:
    table = (REPO / "clients/vectors/forms.txt").read_text(encoding="utf-8")
    rows = re.findall(f'^{kind} "(.*)" (.+)$', table, re.M)
    assert rows
    return [(text.replace("\\r", "\r"), meaning) for text, meaning in rows]


@pytest.mark.parametrize(("text", "meaning"), forms("time"))
def test_a_time_means_what_it_does_in_all_programs(text: str, meaning: str) -> None:
    try:
        found = str(round(rushkv.django._seconds("TIMEOUT", text) * 1000))
    except ValueError as error:
        assert str(error).startswith(f"TIMEOUT is {text!r}, which ")
        found = "invalid"
    assert found == meaning


@pytest.mark.parametrize(("text", "meaning"), forms("addresses"))
def test_addresses_mean_what_they_do_in_all_programs(text: str, meaning: str) -> None:
    # A client connects with its first call.
    try:
        found = ",".join(sorted(rushkv.connect(text)._native.endpoints()))
    except ValueError:
        found = "invalid"
    assert found == meaning


def test_variables_are_trimmed_and_blank_ones_are_unset(
    shared: SecuredCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in VARIABLES:
        monkeypatch.setenv(name, " \r")
    assert repr(rushkv.connect()) == "<Client localhost:8080>"
    monkeypatch.setenv("RUSHKV_SERVER", " db1:1\r")
    assert repr(rushkv.connect()) == "<Client db1:1>"
    monkeypatch.setenv("RUSHKV_URL", f" {shared.url}\r\n")
    assert not rushkv.connect(timeout=WAIT_MAX).exists("missing")


@pytest.mark.parametrize("form", ["{}\r", "{} ", " {}", '"{}"', "'{}'", "{}\n", "{}\x1b.pem"])
def test_a_path_with_stray_characters_is_refused(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path = form.format("/etc/the file")
    with pytest.raises(ValueError, match="^ca_file .* remove it"):
        rushkv.connect("db1", ca_file=pathlib.Path(path))
    with pytest.raises(ImproperlyConfigured, match="token_file .* remove it"):
        rushkv.django.Cache("db1", {"OPTIONS": {"token_file": path}})
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    for name, read in ("RUSHKV_CA_FILE", rushkv.connect), ("RUSHKV_TOKEN_FILE", rushkv.connect), ("RUSHKV_BIN", Node):
        with monkeypatch.context() as patch, pytest.raises(ValueError, match=f"^{name} .* remove it") as refused:
            patch.setenv(name, path)
            read()
        assert str(refused.value).isprintable()


def test_a_key_is_neither_trimmed_nor_printed_raw(kv: rushkv.Client, key: str) -> None:
    name = f" {key}\x1b[2J\r\n"
    with pytest.raises(rushkv.LockLost) as lost, kv.lock(name, value=" \r"):
        assert kv.get_many([name, name.strip()]) == [b" \r", None]
        with pytest.raises(rushkv.LockTaken) as taken:
            kv.lock(name, wait=0).acquire()
        kv.delete(name)
    assert str(lost.value).isprintable() and str(taken.value).isprintable()
