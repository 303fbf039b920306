"""A cache backend for Django, and a session engine on top of it.

    CACHES = {"default": {"BACKEND": "rushkv.django.Cache"}}
    SESSION_ENGINE = "rushkv.django"

`LOCATION` is the URL of the cluster, by default `$RUSHKV_URL`. `OPTIONS` can have `prefix`, by default `django/`, and the
keywords of `rushkv.connect`.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import itertools
import logging
import math
import pickle
import struct
import time
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends import cache as sessions  # type: ignore[import-untyped]
from django.contrib.sessions.backends.base import CreateError, UpdateError  # type: ignore[import-untyped]
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func  # type: ignore[import-untyped]
from django.core.exceptions import ImproperlyConfigured  # type: ignore[import-untyped]

import rushkv

from . import _text

_logger = logging.getLogger("rushkv")

_KEY_BYTES_MAX = 4096
_VALUE_BYTES_MAX = 2**20
_SECONDS_MAX = 1000 * 365 * 86_400
_COUNTERS = range(-(2**63), 2**63)

# With keys of up to 4 KiB and values of up to 1 MiB, these stay within the 3 MiB of a batch.
_BATCH_KEYS = 256
_BATCH_VALUE_BYTES = 2**19

# The start of a name that is too long, and is replaced by its hash. No other name starts with it, because it is not UTF-8.
_HASHED = b"\xff"

# The cluster does not count time without a leader, so a pickle is followed by its deadline in Unix time, and a mark. Release 0.1.0
# writes neither, and `pickle.loads` ignores both. The mark differs from the last byte of every pickle and every counter.
_TRAILER = struct.Struct(">dc")
_MARK = b"!"

# A full quota refuses every set, which would flood the log.
_WARNING_INTERVAL_SECONDS = 60
_warned_at: dict[tuple[bytes, str], float] = {}

_OWN_OPTIONS = ["prefix", *(name for name in inspect.signature(rushkv.connect).parameters if name != "url")]

# Those of Django's backends that evict entries, in lower case. They are ignored.
_EVICTION_OPTIONS = {"max_entries", "cull_frequency"}

# Those of the backends for Redis and memcached, in lower case. They are ignored with a warning. Any other name may be a typo of ours.
_FOREIGN_OPTIONS = set(
    """
    allow_unicode_keys behaviors binary client_class close_connection compressor connect_timeout connection_pool_class
    connection_pool_class_kwargs connection_pool_kwargs db dead_timeout default_noreply health_check_interval ignore_exc
    ignore_exceptions max_connections max_pool_size no_delay parser_class password pickle_version pool_class
    redis_client_class redis_client_kwargs retry retry_attempts retry_on_timeout retry_timeout serde serializer
    server_max_value_length socket_connect_timeout socket_keepalive socket_timeout ssl_cert_reqs use_pooling username
    """.split()
)


@functools.cache
def _connect(url: str | None, **options: Any) -> rushkv.Client:
    """Django creates a backend for each thread or task. They share one client."""
    return rushkv.connect(url, **options)


@functools.cache
def _warn_of_option(name: str) -> None:
    _logger.warning("option of another cache backend has no effect; remove it from OPTIONS name=%s", name)


def _own_options(given: dict[str, Any]) -> dict[str, Any]:
    for name in given:
        if str(name).lower() in _FOREIGN_OPTIONS:
            _warn_of_option(name)
        elif name not in _OWN_OPTIONS and str(name).lower() not in _EVICTION_OPTIONS:
            raise ValueError(f"the option {name!r} is unknown; use {', '.join(_OWN_OPTIONS)}")
    # Settings often pass on a variable, and a blank one counts as unset. An empty prefix is an error instead.
    options = {name: given[name] for name in _OWN_OPTIONS if name in given}
    options = {name: value for name, value in options.items() if name == "prefix" or not _is_blank(value)}
    if "timeout" in options:
        options["timeout"] = _seconds("the option timeout", options["timeout"])
    return options


def _is_blank(value: object) -> bool:
    return isinstance(value, str) and not value.strip()


def _url(location: str | Iterable[str] | None) -> str | None:
    """Like Django's backends, take a list of addresses, or separate them with commas or semicolons."""
    text = location if isinstance(location, str) else ",".join(location or ())
    login, at, addresses = text.strip().rpartition("@")
    return login + at + addresses.replace(";", ",") or None


def _seconds(name: str, given: Any) -> Any:
    if isinstance(given, timedelta):
        return given.total_seconds()
    if not isinstance(given, str):
        return given
    try:
        # This includes a negative number, with which Django's backends store nothing.
        return int(given)
    except ValueError:
        return _text.seconds(name, given)


def _deadline_after(ttl: float | None) -> float:
    return math.inf if ttl is None else time.time() + ttl


def _encode(value: object, deadline: float) -> bytes:
    """Only an integer without a deadline is a counter, to which the cluster can add."""
    if type(value) is int and value in _COUNTERS and deadline == math.inf:
        return b"%d" % value
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL) + _TRAILER.pack(deadline, _MARK)


def _decode(stored: bytes) -> Any:
    return pickle.loads(stored) if stored.startswith(pickle.PROTO) else int(stored)


def _has_trailer(stored: bytes) -> bool:
    return stored.startswith(pickle.PROTO) and stored.endswith(_MARK) and len(stored) > _TRAILER.size


def _deadline(stored: bytes) -> float:
    return _TRAILER.unpack(stored[-_TRAILER.size :])[0] if _has_trailer(stored) else math.inf


def _unless_expired(stored: bytes | None) -> bytes | None:
    return None if stored is None or _deadline(stored) <= time.time() else stored


def _chunks(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    remaining = iter(keys)
    while chunk := list(itertools.islice(remaining, _BATCH_KEYS)):
        yield chunk


def _batches(entries: dict[bytes, bytes]) -> Iterator[dict[bytes, bytes]]:
    batch, size = {}, 0
    for name, stored in entries.items():
        batch[name] = stored
        size += len(stored)
        if len(batch) == _BATCH_KEYS or size > _BATCH_VALUE_BYTES:
            yield batch
            batch, size = {}, 0
    if batch:
        yield batch


class Cache(BaseCache):  # type: ignore[misc]
    """Nothing is evicted. Setting a value that exceeds 1 MiB or a quota deletes its key. Other failures raise a `rushkv.Error`."""

    def __init__(self, location: str | list[str] | None, params: dict[str, Any]) -> None:
        super().__init__(params)
        try:
            # Django would silently take its default for a time that is no integer.
            timeout = params.get("timeout", params.get("TIMEOUT"))
            if isinstance(timeout, (str, timedelta)) and not _is_blank(timeout):
                self.default_timeout = _seconds("TIMEOUT", timeout)
            options = _own_options(params.get("OPTIONS", {}))
            prefix = options.pop("prefix", "django/")
            if not isinstance(prefix, str) or not prefix:
                raise ValueError(f"the option prefix is {prefix!r}; use some text, such as 'app/django/'")
            self.client = _connect(_url(location), **options)
            """The client of this cache, for locks and all other calls."""
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"the settings of the cache are invalid: {error}") from None
        # Caches with different values of KEY_PREFIX never clear each other's keys.
        name = f"cache-{quote(str(self.key_prefix), safe='')}" if self.key_prefix else "cache"
        self._prefix = f"{prefix.removesuffix('/')}/{name}/".encode()

    def _key(self, key: object, version: int | None) -> bytes:
        name = self.make_and_validate_key(key, version).encode(errors="surrogatepass")
        if len(self._prefix) + len(name) > _KEY_BYTES_MAX:
            name = _HASHED + hashlib.sha256(name).hexdigest().encode()
        return self._prefix + bytes(name)

    def _ttl(self, timeout: Any) -> float | None:
        """Return None if the key never expires, and 0 if it has expired already."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else _seconds("timeout", timeout)
        if seconds is None or seconds > _SECONDS_MAX:
            return None
        return float(seconds) if seconds >= 0.001 else 0

    def _warn_of_refusal(self, error: rushkv.Error) -> None:
        """Omit the key, which may be that of a session."""
        kind, now = (self._prefix, error.reason), time.monotonic()
        if now - _warned_at.get(kind, -math.inf) >= _WARNING_INTERVAL_SECONDS:
            _warned_at[kind] = now
            _logger.warning("cache entry was not stored prefix=%s reason=%s", _text.shown(self._prefix), error.reason)

    def _fits(self, stored: bytes) -> bool:
        if len(stored) > _VALUE_BYTES_MAX:
            self._warn_of_refusal(rushkv.InvalidArgument("the value is too large", "TOO_LARGE"))
        return len(stored) <= _VALUE_BYTES_MAX

    def get(self, key: object, default: Any = None, version: int | None = None) -> Any:
        stored = _unless_expired(self.client.get(self._key(key, version)))
        return default if stored is None else _decode(stored)

    def get_many(self, keys: Iterable[object], version: int | None = None) -> dict[object, Any]:
        names = {self._key(key, version): key for key in keys}
        found = (
            pair for chunk in _chunks(names) for pair in zip(chunk, map(_unless_expired, self.client.get_many(chunk)))
        )
        return {names[key]: _decode(stored) for key, stored in found if stored is not None}

    def has_key(self, key: object, version: int | None = None) -> bool:
        return _unless_expired(self.client.get(self._key(key, version))) is not None

    def set(self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        name, ttl = self._key(key, version), self._ttl(timeout)
        if ttl != 0 and self._fits(stored := _encode(value, _deadline_after(ttl))):
            try:
                self.client.put(name, stored, ttl=ttl)
                return
            except rushkv.QuotaExceeded as error:
                self._warn_of_refusal(error)
        # The older value must not be served instead.
        self.client.delete(name)

    def set_many(
        self, data: dict[object, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[object]:
        """Return the keys whose values were too large, or have exceeded a quota."""
        keys, ttl = {self._key(key, version): key for key in data}, self._ttl(timeout)
        if ttl == 0:
            self._delete_all(keys)
            return []
        entries = {name: _encode(data[key], _deadline_after(ttl)) for name, key in keys.items()}
        refused = [name for name, stored in entries.items() if not self._fits(stored)]
        for name in refused:
            del entries[name]
        for batch in _batches(entries):
            refused += self._put_all(batch, ttl)
        self._delete_all(refused)
        return [keys[name] for name in refused]

    def _put_all(self, entries: dict[bytes, bytes], ttl: float | None) -> list[bytes]:
        """Return the keys that a quota has refused."""
        try:
            self.client.batch(rushkv.Put(name, stored, ttl=ttl) for name, stored in entries.items())
            return []
        except rushkv.QuotaExceeded as error:
            errors: dict[bytes, rushkv.Error] = dict.fromkeys(entries, error)
        except rushkv.BatchFailed as failed:
            errors = {name: result for name, result in zip(entries, failed.results) if isinstance(result, rushkv.Error)}
            if not all(isinstance(result, rushkv.QuotaExceeded) for result in errors.values()):
                raise
        self._warn_of_refusal(next(iter(errors.values())))
        return list(errors)

    def add(self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """At a full quota, this raises `QuotaExceeded`. Callers take False for an existing key, and often retry without a limit."""
        name, ttl = self._key(key, version), self._ttl(timeout)
        stored = _encode(value, _deadline_after(ttl))
        return self._fits(stored) and self._add(name, stored, ttl)

    def _add(self, name: bytes, stored: bytes, ttl: float | None) -> bool:
        while True:
            record = self.client.get_record(name)
            if record is not None and _unless_expired(record.value) is not None:
                return False
            # With `if_absent`, each lost race would be an error in the traces.
            unchanged = rushkv.Absent(name) if record is None else rushkv.HasEtag(name, record.etag)
            if ttl == 0 or self.client.txn(when=[unchanged], then=[rushkv.Put(name, stored, ttl=ttl)]):
                return True
            if record is None:
                return False

    def _replace(self, name: bytes, stored: bytes, ttl: float | None) -> bool:
        """Set an entry only if it exists, and return whether it does."""
        if _unless_expired(self.client.get(name)) is None:
            return False
        write = rushkv.Delete(name) if ttl == 0 else rushkv.Put(name, stored, ttl=ttl)
        return self.client.txn(when=[rushkv.Exists(name)], then=[write]).succeeded

    def get_or_set(self, key: object, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        value = self.get(key, self._missing_key, version)
        if value is not self._missing_key:
            return value
        return self._add_and_get(key, default() if callable(default) else default, timeout, version)

    def _add_and_get(self, key: object, value: object, timeout: Any, version: int | None) -> Any:
        try:
            self.add(key, value, timeout, version)
        except rushkv.QuotaExceeded as error:
            self._warn_of_refusal(error)
        # Another caller may have been faster.
        return self.get(key, value, version)

    def touch(self, key: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, ttl = self._key(key, version), self._ttl(timeout)

        def move_deadline(tx: rushkv.Transaction) -> bool | None:
            """Return None for an entry that stores no deadline."""
            if (stored := _unless_expired(tx.get(name))) is None:
                return False
            if ttl == 0 or not _has_trailer(stored):
                return None
            tx.put(name, stored[: -_TRAILER.size] + _TRAILER.pack(_deadline_after(ttl), _MARK), ttl=ttl)
            return True

        if (exists := self.client.transact(move_deadline)) is not None:
            return exists
        if ttl is None:
            return self.client.persist(name)
        return self.client.delete(name) if ttl == 0 else self.client.touch(name, ttl)

    def incr(self, key: object, delta: Any = 1, version: int | None = None) -> Any:
        name = self._key(key, version)
        is_small = type(delta) is int and delta in _COUNTERS

        def add_to_any_number(tx: rushkv.Transaction) -> Any:
            if (stored := _unless_expired(tx.get(name))) is None:
                raise ValueError(f"Key {key!r} not found")
            number = _decode(stored)
            total = number + delta
            is_counter = type(total) is int and total in _COUNTERS
            if is_small and is_counter and type(number) is int and stored == b"%d" % number and number in _COUNTERS:
                return self._missing_key
            # An integer becomes a counter, so that further additions have no conflicts. It keeps only its time to live.
            tx.put(name, _encode(total, math.inf if is_counter else _deadline(stored)), keep_ttl=True)
            return total

        while True:
            if is_small:
                try:
                    return self.client.add(name, delta, if_exists=True)
                except rushkv.ConditionFailed:
                    # The key is missing, or is no counter.
                    pass
            # If another caller has just made it a counter, add to that.
            if (total := self.client.transact(add_to_any_number)) is not self._missing_key:
                return total

    def incr_version(self, key: object, delta: int = 1, version: int | None = None) -> int:
        """Move the entry in one step, and keep its deadline."""
        old_version: int = self.version if version is None else version
        old, new = self._key(key, old_version), self._key(key, old_version + delta)

        def move(tx: rushkv.Transaction) -> None:
            record = tx.get_record(old)
            if record is None or _unless_expired(record.value) is None:
                raise ValueError(f"Key {key!r} not found")
            tx.delete(old)
            tx.put(new, record.value, ttl=None if record.ttl is None else max(record.ttl, 0.001))

        self.client.transact(move)
        return old_version + delta

    def delete(self, key: object, version: int | None = None) -> bool:
        return self.client.delete(self._key(key, version))

    def delete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        self._delete_all([self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete the keys of this cache, and no others."""
        starts = [b""]
        # The prefix of another cache, such as `app/cache/`, can be below ours. Django's names tell the keys apart.
        if self.key_func is default_key_func and type(self).make_key is BaseCache.make_key:
            starts = [f"{self.key_prefix}:".encode(errors="surrogatepass"), _HASHED]
        for start in starts:
            self.client.delete_range(self._prefix + start)

    def _delete_all(self, keys: Iterable[bytes]) -> None:
        for chunk in _chunks(keys):
            self.client.batch(map(rushkv.Delete, chunk))

    # Django builds these from its other async methods. They would lose concurrent additions, or make one call for each key.

    async def aget_many(self, keys: Iterable[object], version: int | None = None) -> dict[object, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def ahas_key(self, key: object, version: int | None = None) -> bool:
        return await sync_to_async(self.has_key)(key, version)

    async def aset_many(
        self, data: dict[object, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[object]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def aget_or_set(
        self, key: object, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        value = await self.aget(key, self._missing_key, version)
        if value is not self._missing_key:
            return value
        return await sync_to_async(self._add_and_get)(
            key, default() if callable(default) else default, timeout, version
        )

    async def aincr(self, key: object, delta: Any = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: object, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def adelete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)


class SessionStore(sessions.SessionStore):  # type: ignore[misc]
    """Unlike Django's engine `cache`, this logs nobody out in an outage or at a full quota, and never undoes a logout."""

    def load(self) -> Any:
        try:
            session = self._cache.get(self.cache_key)
        except Exception as error:
            if isinstance(error, rushkv.Error) and not isinstance(error, rushkv.InvalidArgument):
                raise
            # The key is invalid, or a class in the session no longer exists.
            session = None
        if session is None:
            self._session_key = None
        return session or {}

    def save(self, must_create: bool = False) -> None:
        cache = self._cache
        # The tests of an application often use another backend.
        if self.session_key is None or not isinstance(cache, Cache):
            super().save(must_create)
            return
        # Loading a session that has ended forgets its key.
        name = cache._key(self.cache_key, None)
        session = self._get_session(no_load=must_create)
        ttl = cache._ttl(self.get_expiry_age())
        stored = _encode(session, _deadline_after(ttl))
        if must_create:
            if not cache._add(name, stored, ttl):
                raise CreateError
        elif self.session_key is None or not cache._replace(name, stored, ttl):
            raise UpdateError

    async def aload(self) -> Any:
        return await sync_to_async(self.load)()

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save)(must_create)
