"""A cache backend for Django, and a session engine on top of it.

    CACHES = {"default": {"BACKEND": "rushkv.django.Cache"}}
    SESSION_ENGINE = "rushkv.django"

`LOCATION` is the URL of the cluster, by default `$RUSHKV_URL`. `OPTIONS` can have `prefix`, by default `django/`, and the
keywords of `rushkv.connect`.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import pickle
from collections.abc import Iterable, Iterator
from typing import Any
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends import cache as sessions  # type: ignore[import-untyped]
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache  # type: ignore[import-untyped]
from django.core.exceptions import ImproperlyConfigured  # type: ignore[import-untyped]

import rushkv

_KEY_BYTES_MAX = 4096
_SECONDS_MAX = 1000 * 365 * 86_400
_COUNTERS = range(-(2**63), 2**63)

# With keys of up to 4 KiB and values of up to 1 MiB, these stay within the 3 MiB of a batch.
_BATCH_KEYS = 256
_BATCH_VALUE_BYTES = 2**19


@functools.cache
def _connect(url: str | None, **options: Any) -> rushkv.Client:
    """Django creates a backend for each thread or task. They share one client."""
    return rushkv.connect(url, **options)


def _encode(value: object) -> bytes:
    """Integers are counters, so that `incr` is one atomic call."""
    return b"%d" % value if type(value) is int and value in _COUNTERS else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _decode(stored: bytes) -> Any:
    return pickle.loads(stored) if stored.startswith(pickle.PROTO) else int(stored)


def _chunks(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    remaining = iter(keys)
    while chunk := list(itertools.islice(remaining, _BATCH_KEYS)):
        yield chunk


class Cache(BaseCache):  # type: ignore[misc]
    """Nothing is evicted, and a value can have 1 MiB. Each failure raises a `rushkv.Error`."""

    def __init__(self, location: str | list[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        prefix = options.pop("prefix", "django/")
        if not isinstance(prefix, str) or not prefix:
            raise ImproperlyConfigured(f"the option prefix is {prefix!r}; use some text, such as 'app/django/'")
        # Caches with different values of KEY_PREFIX never clear each other's keys.
        name = f"cache-{quote(str(self.key_prefix), safe='')}" if self.key_prefix else "cache"
        self._prefix = f"{prefix.removesuffix('/')}/{name}/".encode()
        try:
            self.client = _connect((location if isinstance(location, str) else ",".join(location)) or None, **options)
            """The client of this cache, for locks and all other calls."""
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"LOCATION or OPTIONS of the cache: {error}") from None

    def _key(self, key: object, version: int | None) -> bytes:
        name = self.make_and_validate_key(key, version).encode(errors="surrogatepass")
        if len(self._prefix) + len(name) > _KEY_BYTES_MAX:
            # No other name starts with this byte, because it is not UTF-8.
            name = b"\xff" + hashlib.sha256(name).hexdigest().encode()
        return self._prefix + bytes(name)

    def _ttl(self, timeout: Any) -> float | None:
        """Return None if the key never expires, and 0 if it has expired already."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if seconds is None or seconds > _SECONDS_MAX:
            return None
        return float(seconds) if seconds >= 0.001 else 0

    def get(self, key: object, default: Any = None, version: int | None = None) -> Any:
        stored = self.client.get(self._key(key, version))
        return default if stored is None else _decode(stored)

    def get_many(self, keys: Iterable[object], version: int | None = None) -> dict[object, Any]:
        names = {self._key(key, version): key for key in keys}
        found = (pair for chunk in _chunks(names) for pair in zip(chunk, self.client.get_many(chunk)))
        return {names[key]: _decode(stored) for key, stored in found if stored is not None}

    def has_key(self, key: object, version: int | None = None) -> bool:
        return self.client.exists(self._key(key, version))

    def set(self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        name = self._key(key, version)
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.client.delete(name)
        else:
            self.client.put(name, _encode(value), ttl=ttl)

    def set_many(
        self, data: dict[object, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[object]:
        values = {self._key(key, version): _encode(value) for key, value in data.items()}
        ttl = self._ttl(timeout)
        batch: list[rushkv.Write] = []
        size = 0
        for key, stored in values.items():
            batch.append(rushkv.Delete(key) if ttl == 0 else rushkv.Put(key, stored, ttl=ttl))
            size += len(stored)
            if len(batch) == _BATCH_KEYS or size > _BATCH_VALUE_BYTES:
                self.client.batch(batch)
                batch.clear()
                size = 0
        self.client.batch(batch)
        return []

    def add(self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)
        ttl = self._ttl(timeout)
        if ttl == 0:
            return not self.client.exists(name)
        # With `if_absent`, each key that exists would be an error in the traces.
        return self.client.txn(when=[rushkv.Absent(name)], then=[rushkv.Put(name, _encode(value), ttl=ttl)]).succeeded

    def touch(self, key: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)
        ttl = self._ttl(timeout)
        if ttl is None:
            return self.client.persist(name)
        return self.client.delete(name) if ttl == 0 else self.client.touch(name, ttl)

    def incr(self, key: object, delta: Any = 1, version: int | None = None) -> Any:
        name = self._key(key, version)
        if type(delta) is int and delta in _COUNTERS:
            try:
                return self.client.add(name, delta, if_exists=True)
            except rushkv.ConditionFailed:
                # The key is missing, or has another kind of number.
                pass

        def add_to_any_number(tx: rushkv.Transaction) -> Any:
            if (stored := tx.get(name)) is None:
                raise ValueError(f"Key '{key}' not found")
            total = _decode(stored) + delta
            tx.put(name, _encode(total), keep_ttl=True)
            return total

        return self.client.transact(add_to_any_number)

    async def aincr(self, key: object, delta: Any = 1, version: int | None = None) -> Any:
        # The inherited method reads and then writes, which would lose concurrent additions.
        return await sync_to_async(self.incr)(key, delta, version)

    def delete(self, key: object, version: int | None = None) -> bool:
        return self.client.delete(self._key(key, version))

    def delete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        self._delete_all([self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete the keys of this cache, and no others."""
        self._delete_all(record.key for record in self.client.scan(self._prefix, keys_only=True))

    def _delete_all(self, keys: Iterable[bytes]) -> None:
        for chunk in _chunks(keys):
            self.client.batch(map(rushkv.Delete, chunk))


class SessionStore(sessions.SessionStore):  # type: ignore[misc]
    """Django's own engine takes any failure for a missing session, and deletes the cookie. So an outage would log users out."""

    def load(self) -> Any:
        try:
            session = self._cache.get(self.cache_key)
        except (rushkv.Unavailable, rushkv.AccessDenied):
            raise
        except Exception:
            # The key is invalid, or a class in the session no longer exists.
            session = None
        if session is None:
            self._session_key = None
        return session or {}

    async def aload(self) -> Any:
        return await sync_to_async(self.load)()
