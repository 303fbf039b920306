"""A lock is released once its object is gone and its thread or task has ended, and no earlier."""

import asyncio
import contextlib
import gc
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import rushkv
from harness import WAIT_MAX, SecuredCluster, poll, run


@pytest.fixture(autouse=True)
def without_collector() -> Iterator[None]:
    """An idle process collects no cycles."""
    gc.disable()
    yield
    gc.enable()


def wait_until_free(kv: rushkv.Client, key: str) -> None:
    poll("the lock is free", lambda: not kv.exists(key), WAIT_MAX)


def test_a_running_thread_keeps_its_lock(kv: rushkv.Client, key: str, caplog: pytest.LogCaptureFixture) -> None:
    key += "\n"
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: kv.lock(key, ttl=3600).acquire().held).result()
        poll("the drop is logged", lambda: "lock was dropped" in caplog.text, WAIT_MAX)
        assert kv.exists(key)
    wait_until_free(kv, key)
    poll("the release is logged", lambda: "lock was released" in caplog.text, WAIT_MAX)
    assert key not in "".join(caplog.messages)


def test_an_object_keeps_the_lock_of_a_thread_that_has_ended(kv: rushkv.Client, key: str) -> None:
    locks: list[rushkv.Lock] = []
    thread = threading.Thread(target=lambda: locks.append(kv.lock(key, ttl=3600).acquire()))
    thread.start()
    thread.join()
    del thread
    assert locks[0].held and kv.exists(key)
    locks.clear()
    wait_until_free(kv, key)


@pytest.mark.parametrize("ending", ["failure", "cancellation", "return"])
def test_a_task_keeps_its_lock_to_its_end(shared: SecuredCluster, kv: rushkv.Client, key: str, ending: str) -> None:
    async def job() -> None:
        lock = await asyncio.wait_for(rushkv.asyncio.connect(shared.url).lock(key, ttl=3600).acquire(), WAIT_MAX)
        await asyncio.sleep(0.05)
        assert lock.held
        if ending == "failure":
            raise KeyError
        if ending == "cancellation":
            task = asyncio.current_task()
            assert task is not None and task.cancel()
            del task
            await asyncio.sleep(WAIT_MAX)

    async def main() -> None:
        with contextlib.suppress(KeyError, asyncio.CancelledError):
            await asyncio.create_task(job())
        await asyncio.to_thread(wait_until_free, kv, key)

    asyncio.run(main())


@pytest.mark.parametrize(
    "start",
    [
        "from gevent import monkey, spawn; monkey.patch_all()",
        "import eventlet; eventlet.monkey_patch(); spawn = eventlet.spawn",
    ],
    ids=["gevent", "eventlet"],
)
def test_a_green_thread_keeps_its_lock_to_its_end(shared: SecuredCluster, key: str, start: str) -> None:
    code = f"""if True:
        {start}
        import rushkv, time
        kv, key, seen = rushkv.connect(timeout={WAIT_MAX}), {key!r}, []
        def job():
            kv.lock(key, ttl=3600).acquire()
            time.sleep(0.1)
            seen.append(kv.exists(key))
        kv.lock(key + "main").acquire()
        thread = spawn(job)
        while not seen: time.sleep(0.02)
        with kv.lock(key, wait={WAIT_MAX}): print(seen, kv.exists(key + "main"))
    """
    done = run([sys.executable, "-c", code], env={"RUSHKV_URL": shared.url}, timeout=2 * WAIT_MAX)
    assert done.stdout == "[True] True\n" and f"{key}main" not in done.stderr


def test_a_snapshot_ends_with_the_scan_that_has_outlived_it(kv: rushkv.Client, key: str) -> None:
    prefix = f"{{{key}}}/"
    kv.put(f"{prefix}a", "1")
    # A node has room for 256.
    for _ in range(300):
        assert len(list(kv.snapshot(prefix).scan(prefix))) == 1
