"""The library in a Python process: exits, forks, signals, threads and the garbage collector."""

import signal
import sys
import time

import pytest

from harness import SLACK, WAIT_MAX, complaints, run

ENDINGS = [
    "",
    "sys.exit()",
    "for _ in range(4): threading.Thread(target=lambda: [kv.add(key + 'n') for _ in iter(int, 1)], daemon=True).start()",
    "threading.Thread(target=kv.lock(key).acquire, daemon=True).start(); time.sleep(0.05)",
    "threading.Thread(target=list, args=(watch,), daemon=True).start()",
    "def fail():\n while True:\n  try: rushkv.connect('?')\n  except ValueError: pass\nthreading.Thread(target=fail, daemon=True).start()",
    "async def main(): asyncio.ensure_future(rushkv.asyncio.connect().lock(key).acquire()); await asyncio.sleep(0.02)\nasyncio.run(main())",
]


@pytest.mark.parametrize("count", [14, pytest.param(500, marks=pytest.mark.slow)])
def test_a_script_exits_silently_and_frees_its_lock(kv, key, run_script, count):
    for number in range(count):
        start = "kv.lock(key, ttl=3600).acquire(); kv.register(key + 'me', '', ttl=3600); watch = kv.watch(key)\n"
        run_script(start + ENDINGS[number % len(ENDINGS)])
        assert kv.get_many([key, key + "me"]) == [None, None]


def test_the_exit_can_meet_a_thread_in_native_code(run_script):
    # PyO3 releases the GIL when it first needs the name of a method. Python ends a daemon thread that wants it back too late.
    run_script("""
        from functools import partial
        kv.put(key, "")
        feed = kv.scan(key)._feed
        is_near = threading.Lock()
        rushkv._waiting.block(feed.wait(None))
        sys.setswitchinterval(0.05)

        class Slow:
            def __del__(self, sleep=time.sleep): sleep(0.2)

        # The exit lasts until the thread wakes up.
        sys.slow = Slow()
        # No bytecode runs between these steps, so the main thread gets the GIL only in the last one.
        steps = [partial(is_near.release), partial(sum, range(30_000_000)), partial(feed.take_into, [])]
        is_near.acquire()
        threading.Thread(target=list, args=(map(partial.__call__, steps),), daemon=True).start()
        is_near.acquire()
    """)


def test_a_lock_outlives_its_variable_and_a_busy_interpreter(run_script):
    run_script(f"""
        import ctypes
        token = kv.lock(key, ttl={2 * SLACK}).acquire().fencing_token
        gc.collect()
        ctypes.PyDLL(None).sleep({6 * SLACK})    # holds the GIL
        assert kv.get_record(key).create_revision == token
    """)


def test_a_child_neither_renews_nor_releases_what_its_parent_holds(kv, key, script, run_script):
    run_script("""
        config = kv.live_map(key + "/")
        with kv.lock(key) as lock, kv.register(key + "me", "") as registration:
            if os.fork() == 0:
                assert not lock.held and not registration.registered
                kv.put(key + "/color", "red")
                assert config[key + "/color"] == b"red"
                kv.lock(key + "own").acquire()
                rushkv._exit.held.clear()
                gc.collect()
                sys.exit()
            assert os.wait()[1] == 0
            assert [kv.exists(key + name) for name in ("", "me", "own")] == [True, True, False]
    """)
    parent = script(f"""
        kv.lock(key, ttl={2 * SLACK}).acquire()
        if os.fork() == 0:
            print(kv.exists(key))
            sys.stdin.read()
        else:
            os.wait()
    """)
    assert parent.stdout.readline() == "True\n"
    parent.kill()
    with kv.lock(key, wait=WAIT_MAX):
        parent.stdin.close()


def test_counters_from_several_children_are_exact(run_script):
    run_script("""
        import multiprocessing
        def count():
            threading.Timer(0.2, kv.add, [key]).start()
            kv.lock(key + str(os.getpid()), ttl=3600).acquire()
            for _ in range(20):
                kv.add(key)
        # The parent is busy during each fork.
        threading.Thread(target=lambda: [kv.add(key + "!") for _ in iter(int, 1)], daemon=True).start()
        kv.add(key)
        children = [multiprocessing.get_context("fork").Process(target=count) for _ in range(20)]
        import warnings; warnings.simplefilter("ignore", DeprecationWarning)
        for child in children: child.start()
        for child in children: child.join()
        assert [record.key.decode() for record in kv.scan(key)] == [key, key + "!"]
        assert kv.get(key) == b"421"
    """)


@pytest.mark.parametrize(
    "wait",
    [
        "kv.lock(key).acquire()",
        "next(kv.watch(key + '/'))",
        "asyncio.run(rushkv.asyncio.connect().lock(key).acquire())",
    ],
)
def test_ctrl_c_ends_a_wait(kv, key, script, wait):
    with kv.lock(key):
        process = script(
            f"import signal; signal.signal(signal.SIGINT, signal.default_int_handler); kv.get(key); print(); {wait}"
        )
        process.stdout.readline()
        time.sleep(0.5)
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=3 * SLACK)[1].rstrip().endswith("KeyboardInterrupt")
        assert list(kv.scan(key + "/line")) == []


def test_one_client_works_in_all_loops_and_threads(run_script):
    run_script("""
        client = rushkv.asyncio.connect(timeout=60)
        async def double(tx):
            await client.add(key + "n")
            tx.put(key + "x", await tx.get(key + "y") or "")
        def run():
            for _ in range(50):
                asyncio.run(client.transact(double))
        threads = [threading.Thread(target=run) for _ in range(4)]
        for thread in threads: thread.start()
        for thread in threads: thread.join()
        assert kv.get(key + "n") == b"200"
        gc.collect()
        assert len(os.listdir("/proc/self/fd")) < 60
    """)


def test_the_exit_releases_a_lock_only_after_all_python_code(kv, key, shared):
    program = f"""if True:
        import atexit
        atexit.register(lambda: print(lock.held, kv.exists({key!r})))
        import rushkv
        kv = rushkv.connect(timeout={WAIT_MAX})
        lock = kv.lock({key!r}, ttl=3600).acquire()
    """
    assert run([sys.executable, "-c", program], env={"RUSHKV_URL": shared.url}).stdout == "True True\n"
    assert not kv.exists(key)


def test_a_child_knows_the_nodes_that_its_parent_has_found(cluster, script):
    code = """
        import signal; signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        kv.put(key, "1"); time.sleep(1); print(); input()
        if os.fork() == 0:
            print(kv.get(key))
        else:
            os.wait()
    """
    process = script(code, cluster.url_of(0))
    process.stdout.readline()
    cluster.nodes[0].kill()
    output, logs = process.communicate("\n", 2 * WAIT_MAX)
    assert (output, complaints(logs)) == ("b'1'\n", [])
