"""The library in each process model: threads, tasks, green threads, and children of each kind."""

import asyncio
import contextlib
import gc
import pickle
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import rushkv
from harness import SLACK, WAIT_MAX, complaints, poll, run


def test_threads_and_tasks_take_turns_at_one_lock_object(shared, kv, key):
    lock = kv.lock(key + "!")

    def increment(_):
        with lock:
            assert kv.txn(when=[lock.condition], then=[rushkv.Put(key, int(kv.get(key) or 0) + 1)])

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(increment, range(16)))

    async def increment_in_tasks():
        client = rushkv.asyncio.connect(shared.url, timeout=WAIT_MAX)
        lock = client.lock(key + "!")

        async def increment():
            async with lock:
                await client.put(key, int(await client.get(key)) + 1)

        await asyncio.gather(*(increment() for _ in range(8)))

    asyncio.run(increment_in_tasks())
    assert kv.get(key) == b"24"


def test_a_wait_also_limits_a_thread_that_shares_the_lock_object(kv, key):
    with kv.lock(key, wait=0.1) as lock, ThreadPoolExecutor(1) as other:
        with pytest.raises(rushkv.LockTaken):
            other.submit(lock.acquire).result(WAIT_MAX)
        assert lock.held and other.submit(lambda: lock.held).result()


def test_a_former_holder_never_acts_for_its_successor(kv, key):
    lock = kv.lock(key)
    with ThreadPoolExecutor(1) as successor:
        with pytest.raises(rushkv.LockLost), lock:
            kv.delete(key)
            successor.submit(lock.acquire).result(WAIT_MAX)
            assert not kv.txn(when=[lock.condition]) and lock.wait_until_lost(WAIT_MAX)
        successor.submit(lock.release).result(WAIT_MAX)
        with lock:
            lock.release()
            successor.submit(lock.acquire).result(WAIT_MAX)
            assert not lock.held
        assert kv.exists(key)


def test_a_lock_belongs_to_the_task_that_has_asked_for_it(shared, kv, key):
    async def main():
        lock = rushkv.asyncio.connect(shared.url, timeout=WAIT_MAX).lock(key)

        async def successor():
            await asyncio.wait_for(lock.acquire(), WAIT_MAX)
            assert lock.held
            await asyncio.wait_for(lock.release(), WAIT_MAX)

        await asyncio.wait_for(lock.acquire(), WAIT_MAX)
        kv.delete(key)
        await asyncio.create_task(successor())
        with pytest.raises(rushkv.LockLost):
            await lock.release()

    asyncio.run(main())


def test_an_exit_stack_holds_a_lock_to_its_end(kv, key):
    with contextlib.ExitStack() as stack:
        lock = kv.lock(key)
        assert hasattr(lock, "__exit__")
        assert stack.enter_context(lock).held and kv.exists(key)
    assert not kv.exists(key)
    with contextlib.ExitStack() as stack:
        stack.enter_context(lock)
        stack.pop_all()
    gc.collect()
    assert lock.held


def test_an_async_exit_stack_leaves_its_lock_after_pop_all(shared, key):
    async def main():
        lock = rushkv.asyncio.connect(shared.url, timeout=WAIT_MAX).lock(key)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(lock)
            stack.pop_all()
        gc.collect()
        assert lock.held
        await lock.release()

    asyncio.run(main())


@pytest.mark.parametrize("statement", ["lock", "registration"])
def test_an_exception_at_any_line_of_the_library_leaves_no_key(kv, key, statement):
    """A trace function stands for a signal handler, and raises its exception at one step after the other."""
    lock = kv.lock(key, ttl=3600)
    tracebacks = []

    def interrupt_at(step):
        left = [step]

        def trace(frame, event, argument):
            # Until its statement has begun, a registration is meant to outlive its variable.
            is_counted = statement == "lock" or has_begun
            # Python handles signals only at calls and in loops.
            if event == "call" and is_counted and "rushkv" in frame.f_globals["__name__"].split("."):
                left[0] -= 1
                if left[0] < 0:
                    raise TimeoutError

        return trace

    for step in range(1000):
        has_begun = False
        sys.settrace(interrupt_at(step))
        try:
            with lock if statement == "lock" else kv.register(key, "", ttl=3600):
                has_begun = True
            break
        except TimeoutError as error:
            tracebacks.append(error)
        finally:
            sys.settrace(None)
        poll(f"the key is gone after step {step}", lambda: not kv.exists(key), WAIT_MAX)
    assert 3 < len(tracebacks) < 999 and not lock.held


def test_each_waiting_thread_learns_of_a_change_and_of_the_end(kv, key):
    config = kv.live_map(key)
    have_asked = threading.Barrier(4)

    def wait():
        assert not config.wait_for_change(0)
        have_asked.wait(WAIT_MAX)
        assert config.wait_for_change(WAIT_MAX)
        have_asked.wait(WAIT_MAX)
        with pytest.raises(ValueError, match="closed"):
            config.wait_for_change()

    with ThreadPoolExecutor(3) as threads:
        waiters = [threads.submit(wait) for _ in range(3)]
        have_asked.wait(WAIT_MAX)
        kv.put(key, "")
        have_asked.wait(WAIT_MAX)
        config.close()
        for waiter in waiters:
            waiter.result(WAIT_MAX)


def test_a_child_that_is_forked_in_an_outage_has_the_last_records(proxied, key, script):
    code = """
        kv.put(key, "blue")
        config = kv.live_map(key)
        import logging; logging.disable()
        print(); input()
        if os.fork() == 0:
            print(config[key], type(config.staleness).__name__)
            while config[key] != b"green" or config.staleness:
                config.wait_for_change()
            print("current")
        else:
            os.wait()
    """
    process = script(code, proxied.url)
    process.stdout.readline()
    with proxied.proxy.outage():
        proxied.cli("put", key, "green")
        started = time.monotonic()
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "b'blue' Unavailable\n"
        assert time.monotonic() - started < 3 * SLACK
    output, logs = process.communicate(timeout=WAIT_MAX)
    assert (output, complaints(logs)) == ("current\n", [])


POOL = """
import multiprocessing, os, sys, rushkv

def count(kv, lock, key):
    with kv, lock:
        kv.put(key, int(kv.get(key) or 0) + 1)
    return len(os.listdir("/proc/self/fd"))

if __name__ == "__main__":
    method, key = sys.argv[1:]
    kv = rushkv.connect(os.environ.pop("URL"), timeout=60)
    with multiprocessing.get_context(method).Pool(2) as pool:
        descriptors = pool.starmap(count, [(kv, kv.lock(key + "!"), key)] * 20, chunksize=1)
    print(kv.get(key), max(descriptors) < 40)
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_pool_of_processes_takes_clients_and_locks(shared, key, tmp_path, method):
    (tmp_path / "pool.py").write_text(POOL, encoding="utf-8")
    done = run([sys.executable, tmp_path / "pool.py", method, key], env={"URL": shared.url}, timeout=2 * WAIT_MAX)
    assert done.stdout == "b'20' True\n"


def test_a_live_map_says_how_to_pass_it_on(kv, key):
    with pytest.raises(TypeError, match="snapshot"):
        pickle.dumps(kv.live_map(key))


# A call that blocked all threads would keep the holder from releasing its lock.
MANY_THREADS = """
import resource, sys, threading, time, rushkv
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
kv, key = rushkv.connect(timeout=60), sys.argv[1]
config, lock, done = kv.live_map(key + "/"), kv.lock(key + "!"), []

def work(number):
    kv.add(key)
    while not config:
        config.wait_for_change(1)
    if number < 3:
        with lock:
            time.sleep(0.01)
    done.append(number)

threads = [threading.Thread(target=work, args=(number,)) for number in range(500)]
for thread in threads: thread.start()
kv.put(key + "/go", "")
for thread in threads: thread.join()
print(len(done), kv.get(key))
"""


PATCHES = ["", "from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]


@pytest.mark.parametrize("patch", PATCHES)
def test_more_threads_can_wait_than_there_are_file_descriptors(shared, key, patch):
    argv = [sys.executable, "-Wignore", "-c", patch + MANY_THREADS, key]
    done = run(argv, env={"RUSHKV_URL": shared.url}, timeout=2 * WAIT_MAX)
    assert (done.stdout, complaints(done.stderr)) == ("500 b'500'\n", [])


FINALIZER = """
import sys, threading, rushkv
kv, key = rushkv.connect(timeout=60), sys.argv[1]
# The next thread is then the one that reads for all.
rushkv._waiting._OWN_WAKERS_MAX = 0
rushkv._logs._forwarder.generation = rushkv._native.generation()

def call_while_reading(frame, event, _):
    if event == "call" and frame.f_code.co_name == "_read_until":
        sys.settrace(None)
        print(kv.add(key))

def work():
    sys.settrace(call_while_reading)
    kv.get(key)

thread = threading.Thread(target=work)
thread.start()
thread.join()
"""


@pytest.mark.parametrize("patch", PATCHES)
def test_a_finalizer_can_make_a_call_in_the_middle_of_a_wait(shared, key, patch):
    argv = [sys.executable, "-Wignore", "-c", patch + FINALIZER, key]
    assert run(argv, env={"RUSHKV_URL": shared.url}, timeout=WAIT_MAX).stdout == "1\n"


LOSSES = """
import logging, sys, time, rushkv
kv, key, lines = rushkv.connect(timeout=60), sys.argv[1], []

class Faulty(logging.Handler):
    def emit(self, record):
        lines.append(record.getMessage())
        raise OSError

logging.getLogger("rushkv").addHandler(Faulty())
for count in (1, 2):
    kv.lock(key).acquire()
    kv.delete(key)
    while sum(line.startswith("lock was lost") for line in lines) < count:
        kv.get(key)
if "gevent" in sys.modules:
    sys.modules["gevent"].wait()
"""


@pytest.mark.parametrize("patch", PATCHES)
def test_logging_outlasts_a_faulty_handler_and_delays_no_exit(shared, key, patch):
    run([sys.executable, "-Wignore", "-c", patch + LOSSES, key], env={"RUSHKV_URL": shared.url}, timeout=WAIT_MAX)
