"""What the blocking client returns and raises. The shared scenarios use the one for asyncio."""

import asyncio
import contextlib
import inspect
import pickle
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import rushkv
from harness import WAIT_MAX, free_port, poll


def test_writes_and_their_conditions(kv, key):
    first = kv.put(key, "é", ttl=timedelta(hours=1), if_absent=True)
    assert (first.existed, first.version, kv.get(key.encode())) == (False, 1, "é".encode())
    kv.put(key, 41, keep_ttl=True, if_etag=first.etag)
    for condition in ({"if_absent": True}, {"if_etag": first.etag}):
        with pytest.raises(rushkv.ConditionFailed) as failed:
            kv.put(key, "", **condition)
        assert not failed.value.may_have_happened
    assert kv.add(key) == 42 and 3000 < kv.get_record(key).ttl <= 3601
    assert kv.get_record(key, ttl=100).ttl <= 101
    assert kv.persist(key) and kv.get_record(key).ttl is None
    assert (kv.delete(key), kv.delete(key), kv.touch(key, 1), kv.exists(key)) == (True, False, False, False)
    with pytest.raises(rushkv.ConditionFailed):
        kv.put(key, "", if_exists=True)


def test_a_batch_reports_each_failure(kv, key):
    with pytest.raises(rushkv.BatchFailed) as failed:
        kv.batch([rushkv.Put(key + "1", "1"), rushkv.Put(key + "2", "2", if_exists=True)])
    # multiprocessing sends exceptions to the parent like this.
    error = pickle.loads(pickle.dumps(failed.value))
    assert error.may_have_happened and [type(it) for it in error.results] == [rushkv.Outcome, rushkv.ConditionFailed]
    assert (kv.get_many([key + "1", key + "2"]), kv.get_many([]), kv.batch([])) == ([b"1", None], [], [])


def test_a_scan_returns_all_pages(kv, key):
    keys = [f"{key}/{number:04}".encode() for number in range(2500)]
    kv.batch(rushkv.Put(each, "v") for each in keys)
    assert [record.key for record in kv.scan(key)] == keys
    assert [record[:2] for record in kv.scan(start=keys[1], end=keys[3], reverse=True, keys_only=True)] == [
        (keys[2], b""),
        (keys[1], b""),
    ]
    assert list(kv.scan(key, limit=0)) == []


def test_a_transaction_returns_the_results_of_its_branch(kv, key):
    tagged = f"{{{key}}}/"
    then = [rushkv.Add(tagged + "n", 2), rushkv.Get(key), rushkv.Scan(tagged), rushkv.Scan(tagged + "x")]
    added, missing, found, nothing = kv.txn(when=[rushkv.Absent(key)], then=then).results
    assert (added.sum, missing, found[0].value, nothing) == (2, None, b"2", [])
    failed = kv.txn(when=[rushkv.HasValue(tagged + "n", 2), rushkv.Exists(key)], otherwise=[rushkv.Get(tagged + "n")])
    assert not failed and (failed.failed_condition, failed.results[0].etag) == (1, added.etag)


def test_transact_runs_again_after_a_conflict_and_not_after_an_exception(kv, key):
    runs = []

    def double(tx):
        runs.append(tx)
        value = int(tx.get(key) or 0)
        if len(runs) < 3:
            kv.add(key)
        if len(runs) == 2:
            tx.get(key + "other")
        tx.put(key, 2 * value)
        return value

    assert (kv.transact(double), kv.get(key), len(runs)) == (2, b"4", 3)
    with pytest.raises(RuntimeError, match="has ended"):
        runs[0].put(key, "late")
    with pytest.raises(ZeroDivisionError):
        kv.transact(lambda tx: (tx.delete(key), 1 / 0))
    assert kv.exists(key)


def test_a_watch_resumes_from_its_position_and_ends_when_it_is_closed(kv, key):
    kv.put(key, "1")
    with kv.watch(key=key, changes_only=True) as watch:
        assert watch.next(timeout=0.05) is None
        kv.put(key, "2")
        assert next(watch)[:3] == ("put", key.encode(), b"2")
    kv.delete(key)
    resumed = kv.watch(key=key, changes_only=True, position=watch.position)
    assert next(resumed).kind == "delete"
    threading.Timer(0.1, kv.close).start()
    assert list(resumed) == []


def test_a_live_map_follows_its_keys(kv, key):
    kv.put(key + "a", "1")
    config = kv.live_map(key)
    assert dict(config) == {f"{key}a".encode(): b"1"} and not config.wait_for_change(0.05)
    kv.delete(key + "a")
    assert config.wait_for_change(WAIT_MAX) and (len(config), config.get(key + "a"), config.staleness) == (
        0,
        None,
        None,
    )


def test_leaving_with_after_a_loss_raises_unless_another_exception_does(kv, key):
    with pytest.raises(rushkv.LockLost), kv.lock(key) as lock:
        with pytest.raises(rushkv.LockTaken):
            kv.lock(key, wait=0).acquire()
        with pytest.raises(RuntimeError, match="already"):
            lock.acquire()
        kv.delete(key)
        assert not kv.txn(when=[lock.condition])
    with pytest.raises(KeyError), kv.lock(key, ttl=3) as lock:
        kv.delete(key)
        assert lock.wait_until_lost(WAIT_MAX) and not lock.held
        raise KeyError


def test_threads_never_overlap_under_a_lock(kv, key):
    def increment(_):
        with kv.lock(key + "!"):
            kv.put(key, int(kv.get(key) or 0) + 1)

    with ThreadPoolExecutor(50) as threads:
        list(threads.map(increment, range(50)))
    assert kv.get(key) == b"50"


def test_closing_the_client_releases_everything(kv, key):
    lock, registration = kv.with_timeout(WAIT_MAX).lock(key + "1").acquire(), kv.register(key + "2", "")
    kv.delete(key + "2")
    poll("the key is written again", lambda: registration.losses == 1 and registration.registered, WAIT_MAX)
    kv.close()
    assert (lock.held, registration.registered, list(kv.scan(key))) == (False, False, [])


def test_a_buffer_is_not_read_after_the_call(shared, kv, key):
    async def put_and_overwrite(steps):
        buffer = bytearray(b"new" * 1000)
        put = asyncio.ensure_future(client.put(key, buffer))
        for _ in range(steps):
            await asyncio.sleep(0)
        put.cancel()
        await asyncio.wait([put])
        buffer[:] = b"bad" * 1000

    client = rushkv.asyncio.connect(shared.url)
    for steps in range(100):
        asyncio.run(put_and_overwrite(steps))
        assert kv.get(key) in (None, b"new" * 1000)


def test_an_unreachable_cluster_has_written_nothing():
    with pytest.raises(rushkv.Unavailable, match="127.0.0.1") as failed:
        rushkv.connect(f"127.0.0.1:{free_port()}", timeout=0.2).put("k", "v")
    assert not failed.value.may_have_happened


@pytest.mark.parametrize(
    ("name", "kind", "call"),
    [
        ("key", TypeError, lambda kv: kv.get(1)),
        ("key", ValueError, lambda kv: kv.get("")),
        ("key", ValueError, lambda kv: kv.get("\ud800")),
        ("value", TypeError, lambda kv: kv.put("k", None)),
        ("value", TypeError, lambda kv: kv.put("k", True)),
        ("value", ValueError, lambda kv: kv.put("k", bytes(2**20 + 1))),
        ("ttl", TypeError, lambda kv: kv.put("k", "v", ttl="60")),
        ("ttl", ValueError, lambda kv: kv.put("k", "v", ttl=float("nan"))),
        ("ttl", ValueError, lambda kv: kv.touch("k", 10**400)),
        ("if_etag", ValueError, lambda kv: kv.put("k", "v", if_etag="7")),
        ("if_absent", ValueError, lambda kv: kv.put("k", "v", if_absent=True, if_exists=True)),
        ("delta", ValueError, lambda kv: kv.add("k", 2**63)),
        ("keys", TypeError, lambda kv: kv.get_many("key")),
        ("writes", TypeError, lambda kv: kv.batch([rushkv.Get("k")])),
        ("when", TypeError, lambda kv: kv.txn(when=rushkv.Absent("k"))),
        ("limit", ValueError, lambda kv: kv.scan(limit=-1)),
        ("prefix", ValueError, lambda kv: kv.scan("a", start="b")),
        ("key", ValueError, lambda kv: kv.watch(key="")),
        ("wait", ValueError, lambda kv: kv.lock("k", wait=-1)),
        ("timeout", ValueError, lambda kv: kv.with_timeout(0)),
        ("function", TypeError, lambda kv: kv.transact(asyncio.sleep)),
        ("if_absent", TypeError, lambda kv: kv.put("k", "v", if_etag=None)),
        ("url", TypeError, lambda kv: rushkv.connect(8080)),
    ],
)
def test_a_wrong_argument_is_named(kv, name, kind, call):
    with pytest.raises(kind, match=name):
        call(kv)


@pytest.mark.parametrize("name", [name for name in rushkv.asyncio.__all__ if name != "connect"])
def test_asyncio_has_the_same_methods(name):
    def signatures(module):
        methods = inspect.getmembers(getattr(module, name), inspect.isfunction)
        return {
            it: re.sub(r"(?:Awaitable\[|Coroutine\[Any, Any, )(\w+)]", r"\1", str(inspect.signature(method)))
            for it, method in methods
            if it[0] != "_"
        }

    def details(module):
        methods = inspect.getmembers(getattr(module, name), inspect.isfunction)
        return {it: (method.__doc__ or "").partition("\n\n")[2] for it, method in methods if it[0] != "_"}

    assert signatures(rushkv) == signatures(rushkv.asyncio)
    assert details(rushkv) == details(rushkv.asyncio)


def test_an_interrupted_scan_never_looks_complete(shared, kv, key):
    kv.batch([rushkv.Put(key + "1", ""), rushkv.Put(key + "2", "")])
    closed, failed = kv.scan(key), rushkv.connect(f"127.0.0.1:{free_port()}", timeout=0.1).scan()
    with kv.with_timeout(WAIT_MAX):
        pass
    assert next(closed), "only its own client closes a scan"
    kv.close()
    for scan, error in [(closed, ValueError), (failed, rushkv.Unavailable)] * 2:
        with pytest.raises(error):
            next(scan)


def test_a_watch_has_a_position_before_its_first_event(kv, key):
    with kv.watch(key, changes_only=True) as watch:
        pass
    kv.put(key, "")
    assert kv.watch(key, changes_only=True, position=watch.position).next(WAIT_MAX).key == key.encode()


def test_transact_refuses_a_function_that_has_not_run(kv, key):
    def generator(tx):
        yield tx.put(key, "")

    with pytest.raises(TypeError, match="generator"):
        kv.transact(generator)


def test_an_invalid_url_does_not_reveal_its_token():
    with pytest.raises(rushkv.InvalidArgument) as failed:
        rushkv.connect("rushkvs://hunter2@localhost:8080")
    assert "hunter2" not in str(failed.value)


def test_one_hook_is_enough_for_opentelemetry(shared, key):
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = provider.get_tracer("rushkv")
    kv = rushkv.connect(shared.url, on_call=lambda call: tracer.start_as_current_span(call.operation))
    with tracer.start_as_current_span("request") as request:
        kv.put(key, "")
        with pytest.raises(rushkv.ConditionFailed):
            kv.with_timeout(WAIT_MAX).put(key, "", if_absent=True)
    spans = [(span.name, span.status.is_ok, span.parent) for span in exporter.get_finished_spans()[:2]]
    assert spans == [("put", is_ok, request.get_span_context()) for is_ok in (True, False)]


def test_a_hook_can_not_hide_a_failure(shared, key):
    kv = rushkv.connect(shared.url, timeout=WAIT_MAX, on_call=lambda _: contextlib.suppress(Exception))
    with pytest.raises(rushkv.ConditionFailed):
        kv.put(key, "", if_exists=True)
