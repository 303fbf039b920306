"""What Django's own backends promise: with races, outages, limits, other backends' settings, and entries of release 0.1.0."""

import asyncio
import contextlib
import pickle
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

import rushkv
from harness import WAIT_MAX, SecuredCluster, poll
from rushkv.django import Cache, SessionStore

LARGE = bytes(2**20)


@pytest.fixture
def hooks() -> list[Callable[[rushkv.Call], object]]:
    """Functions that run before each call of the cache."""
    return []


@pytest.fixture
def cache(shared: SecuredCluster, key: str, hooks: list[Callable[[rushkv.Call], object]]) -> Iterator[Any]:
    def on_call(call: rushkv.Call) -> contextlib.nullcontext[object]:
        return contextlib.nullcontext([hook(call) for hook in hooks])

    if not settings.configured:
        settings.configure(SECRET_KEY="secret")
    options = {"prefix": key, "timeout": WAIT_MAX, "on_call": on_call}
    with override_settings(
        CACHES={"default": {"BACKEND": "rushkv.django.Cache", "LOCATION": shared.url, "OPTIONS": options}}
    ):
        yield caches["default"]


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that lets time pass for the application, but not for the cluster."""

    def pass_time(seconds: float) -> None:
        before = time.time
        monkeypatch.setattr(time, "time", lambda: before() + seconds)

    return pass_time


def log_in(seconds: int = 600) -> str:
    session = SessionStore()
    session["user"] = "alice"
    session.set_expiry(seconds)
    session.save()
    return str(session.session_key)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("step", [0, 1])
def test_no_save_undoes_a_logout(cache: Any, kv: rushkv.Client, hooks: list[Any], step: int, is_async: bool) -> None:
    session = SessionStore(log_in())
    session["seen"] = True
    name, steps = cache._key(session.cache_key, None), iter(range(9))
    hooks.append(lambda _: next(steps) == step and kv.delete(name))
    with pytest.raises(UpdateError):
        asyncio.run(session.asave()) if is_async else session.save()
    assert not kv.exists(name)


def test_a_session_ends_at_its_deadline(cache: Any, outage: Callable[[float], None]) -> None:
    key = log_in()
    loaded = SessionStore(key)
    assert loaded["user"] == "alice"
    outage(601)
    assert not loaded.exists(key) and not asyncio.run(loaded.aexists(key))
    assert "user" not in SessionStore(key) and asyncio.run(SessionStore(key).aget("user")) is None
    for session in loaded, SessionStore(key):
        with pytest.raises(UpdateError):
            session.save()


@pytest.mark.parametrize("value", ["text", 123456, 1.5])
def test_an_entry_ends_at_its_deadline(cache: Any, outage: Callable[[float], None], value: object) -> None:
    cache.set("set", value, 600)
    cache.set_many({"many": value, "extended": value, "permanent": value, "moved": value}, 600)
    assert cache.add("added", value, 600) and cache.touch("extended", 900) and cache.touch("permanent", None)
    assert cache.incr_version("moved") == 2 and cache.get("moved", version=2) == value
    outage(601)
    assert cache.get("moved", version=2) is None
    assert cache.get_many(["set", "many", "added", "extended", "permanent"]) == {"extended": value, "permanent": value}
    assert cache.get("set") is None and "set" not in cache and not cache.touch("set")
    for method in cache.incr, cache.incr_version:
        with pytest.raises(ValueError, match="not found"):
            method("set")
    assert cache.add("set", "new") and cache.get_or_set("many", "new") == cache.get("set") == "new"
    outage(300)
    assert cache.get_many(["extended", "permanent"]) == {"permanent": value}


def test_concurrent_additions_count_once_and_keep_the_timeout(cache: Any, kv: rushkv.Client) -> None:
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda _: cache.add("count", 0, 600), range(8))) == 1
        assert sorted(threads.map(lambda _: cache.incr("count"), range(40))) == list(range(1, 41))
    record = kv.get_record(cache._key("count", None))
    assert record is not None and record.value == b"40" and 300 < (record.ttl or 0) <= 601


def test_release_0_1_0_shares_entries(cache: Any, kv: rushkv.Client) -> None:
    for value in ({"user": "alice"}, "ends with!", 7, 2**70):
        kv.put(cache._key("old", None), b"7" if value == 7 else pickle.dumps(value, 5), ttl=600)
        assert cache.touch("old", 900) and cache.get("old") == value
        for timeout in 600, None:
            cache.set("new", value, timeout)
            stored = kv.get(cache._key("new", None)) or b""
            assert (pickle.loads(stored) if stored.startswith(pickle.PROTO) else int(stored)) == value
    session = SessionStore("a" * 32)
    kv.put(cache._key(session.cache_key, None), pickle.dumps({"user": "alice"}, 5), ttl=600)
    session.save()
    assert SessionStore("a" * 32)["user"] == "alice"


def test_a_large_value_is_not_stored_and_ends_the_older_one(cache: Any, caplog: pytest.LogCaptureFixture) -> None:
    cache.set_many({"a": "old", "b": "old", "c": "old"})
    cache.set("a", LARGE)
    assert cache.set_many({"b": LARGE * 4, "d": 1}) == ["b"] and asyncio.run(cache.aset_many({"c": LARGE})) == ["c"]
    assert not cache.add("a", LARGE) and cache.get_or_set("a", LARGE) == LARGE
    assert cache.get_many("abcd") == {"d": 1} and caplog.text.count("reason=TOO_LARGE") == 1

    session = SessionStore(log_in())
    session["report"] = LARGE
    for save in session.save, session.cycle_key:
        key = session.session_key
        with pytest.raises(rushkv.InvalidArgument, match="limit"):
            save()
        assert SessionStore(key)["user"] == "alice"


def test_a_full_quota_fails_no_page_and_ends_no_session(
    cache: Any, shared: SecuredCluster, kv: rushkv.Client, key: str
) -> None:
    session = SessionStore(log_in())
    cache.set_many({"a": "old", "b": "old", "same": "old", "count": 1, "filler": bytes(2000)})
    shared.ctl("quota", "set", f"{key}/*", "1KiB")

    def is_full() -> bool:
        # Each node learns of it on its own.
        return len(cache.set_many({f"probe{time.monotonic()}-{number}": "" for number in range(50)})) == 50

    poll("the quota is full", is_full, WAIT_MAX)
    cache.set("a", "a longer value")
    cache.set("same", "new")
    assert cache.set_many({"b": "a longer value", "c": ""}) == ["b", "c"]
    assert cache.get_or_set("d", "made") == asyncio.run(cache.aget_or_set("d", lambda: "made")) == "made"
    assert cache.touch("same", None) and cache.incr("count") == 2 and cache.incr_version("count") == 2
    assert cache.get_many(["a", "b", "c", "d", "same"]) == {"same": "new"}
    session.save()
    session["cart"] = "full"
    for refused in session.save, log_in, lambda: cache.add("e", 1):
        with pytest.raises(rushkv.QuotaExceeded):
            refused()
    assert SessionStore(session.session_key)["user"] == "alice"


def test_async_methods_make_as_few_calls(cache: Any, hooks: list[Any]) -> None:
    calls: list[rushkv.Call] = []
    hooks.append(calls.append)
    values = {str(number): number for number in range(20)}

    async def main() -> None:
        assert await cache.aset_many(values) == [] and await cache.aget_many(values) == values
        assert await cache.adecr_version("1", version=1) == 0 and await cache.ahas_key("1", version=0)
        await cache.adelete_many(values)
        assert (await cache.aset_many({}), await cache.aget_many([]), await cache.adelete_many([])) == ([], {}, None)

    asyncio.run(main())
    assert [call.operation for call in calls] == ["batch", "get_many", "transact", "get", "batch"]


def test_a_new_version_of_a_permanent_entry_is_permanent(cache: Any, kv: rushkv.Client) -> None:
    cache.set("logo", "red", None)
    assert cache.incr_version("logo", 0) == 1 and cache.incr_version("logo") == 2 and "logo" not in cache
    record = kv.get_record(cache._key("logo", 2))
    assert record is not None and record.ttl is None


def test_clear_spares_a_cache_below_its_prefix(cache: Any, shared: SecuredCluster, key: str) -> None:
    inner = Cache(shared.url, {"OPTIONS": {"prefix": f"{key}/cache/", "timeout": WAIT_MAX}})
    with pytest.warns(RuntimeWarning):
        for each in cache, inner:
            each.set_many({"short": 1, "long" * 2000: 1})
        cache.clear()
        assert [len(each.get_many(["short", "long" * 2000])) for each in (cache, inner)] == [0, 2]


def test_sessions_work_with_another_backend(cache: Any) -> None:
    with override_settings(CACHES={"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}):
        session = SessionStore(log_in())
        session.save()
        assert session["user"] == "alice"


@pytest.mark.parametrize("timeout", ["600", "10 min\r", timedelta(minutes=10)])
def test_a_timeout_can_be_text(cache: Any, shared: SecuredCluster, kv: rushkv.Client, key: str, timeout: Any) -> None:
    cache.set("given", "", timeout)
    Cache(shared.url, {"TIMEOUT": timeout, "OPTIONS": {"prefix": key, "timeout": timeout}}).set("default", "")
    assert [500 < (record.ttl or 0) <= 601 for record in kv.scan(key)] == [True, True]


def test_the_settings_of_other_backends_break_nothing(caplog: pytest.LogCaptureFixture) -> None:
    options = {"MAX_ENTRIES": 9, "CULL_FREQUENCY": 2, "db": 1, "CONNECTION_POOL_KWARGS": {}, "token_file": " "}
    for location in "db1:1;db2:2", " db1:1, db2:2\r", ["db1:1", "db2:2"]:
        copy = pickle.loads(pickle.dumps(Cache(location, {"OPTIONS": options})))
        assert sorted(copy.client._native.endpoints()) == ["db1:1", "db2:2"]
    assert [message.split("name=")[1] for message in caplog.messages] == ["db", "CONNECTION_POOL_KWARGS"]
    for params, message in ({"OPTIONS": {"prefx": "a/"}}, "'prefx' is unknown"), ({"TIMEOUT": "1M"}, "months"):
        with pytest.raises(ImproperlyConfigured, match=message):
            Cache("db1", params)
