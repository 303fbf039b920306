"""A program takes the file descriptors away from the library's thread, as a daemon does."""

from collections.abc import Callable
from subprocess import Popen

import pytest

from harness import SLACK, WAIT_MAX, complaints

Script = Callable[[str], Popen[str]]

DAEMONIZE = """
import tempfile
def is_asleep(task):
    with open(f"/proc/self/task/{task}/stat") as file: stat = file.read()
    return "(rushkv)" not in stat or "(rushkv) S" in stat
def daemonize():
    # Nothing can stop a task that is running at this moment from writing to the files below.
    while not all(map(is_asleep, os.listdir("/proc/self/task"))): time.sleep(0.01)
    os.closerange(3, 256)
    return [tempfile.TemporaryFile() for _ in range(30)]
def fails(kind, call):
    try: call()
    except kind: return True
"""


def warnings_of(script: Script, code: str) -> list[str]:
    process = script(code)
    _, logs = process.communicate(timeout=2 * WAIT_MAX)
    assert process.returncode == 0, logs
    return complaints(logs)


def test_a_client_continues_after_each_loss_and_touches_no_other_file(script: Script) -> None:
    code = """
config = kv.live_map(key + "/")
for number in (b"1", b"2"):
    lock = kv.lock(key + "lock" + number.decode()).acquire()
    registration, watch = kv.register(key + "me", ""), kv.watch(key + "/", changes_only=True)
    files = daemonize()
    kv.put(key + "/color", number)
    assert asyncio.run(rushkv.asyncio.connect(timeout=60).get(key + "/color")) == number
    while config.get(key + "/color") != number:
        config.wait_for_change(1)
    assert not lock.held and fails(rushkv.LockLost, lock.release) and fails(RuntimeError, watch.next)
    assert not registration.registered and registration.losses == 1
    del watch
    registration.close()
    time.sleep(1.1)
    assert [os.fstat(file.fileno()).st_size for file in files] == [0] * 30
    for file in files: file.close()
"""
    warnings = warnings_of(script, DAEMONIZE + code)
    assert [line.split(";")[0] for line in warnings] == ["background thread has stopped"] * 2


@pytest.mark.parametrize(
    "wait",
    [
        "assert fails(rushkv.Unavailable, kv.lock(key).acquire)",
        "assert lock.wait_until_lost()",
        "assert fails(rushkv.Unavailable, lambda: loop.run_until_complete(client.lock(key).acquire()))\n"
        "assert loop.run_until_complete(client.exists(key))",
    ],
    ids=["call", "loss", "asyncio"],
)
def test_a_wait_without_a_limit_ends_with_the_thread(script: Script, wait: str) -> None:
    code = """
loop, client = asyncio.new_event_loop(), rushkv.asyncio.connect(timeout=60)
with open(os.devnull) as file: first = file.fileno()
lock = kv.lock(key).acquire()
threading.Timer(0.3, os.closerange, (first, 256)).start()
"""
    warnings_of(script, DAEMONIZE + code + wait)


@pytest.mark.parametrize("attempt", range(3))
def test_a_loss_in_the_middle_of_a_task_prints_no_panic(script: Script, attempt: int) -> None:
    # The thread is busy with these changes, so that it usually runs a task at the moment of the loss.
    code = """
maps = [kv.live_map(key + "/") for _ in range(20)]
for number in range(20): kv.put(f"{key}/{number}", "x" * 20_000)
os.closerange(3, 256)
time.sleep(0.3)
assert kv.exists(key + "/0")
"""
    assert [line.split(";")[0] for line in warnings_of(script, code)] == ["background thread has stopped"]


def test_a_call_ends_if_the_thread_is_stuck(script: Script) -> None:
    # The thread sleeps until its eventfd is written, and the library can't see that this is another file now.
    code = f"""
kv.close()
time.sleep(0.2)
for number in map(int, os.listdir("/proc/self/fd")):
    if "eventfd" in os.path.realpath(f"/proc/self/fd/{{number}}"):
        os.dup2(os.open(os.devnull, os.O_WRONLY), number)
blocking, client, started = kv.with_timeout(1), rushkv.asyncio.connect(timeout=1), time.monotonic()
calls = [
    (rushkv.Unavailable, lambda: blocking.get(key)),
    (rushkv.Unavailable, lambda: next(blocking.scan(key))),
    (rushkv.Unavailable, lambda: blocking.lock(key, wait=1).acquire()),
    (rushkv.OutcomeUnknown, lambda: blocking.transact(print)),
    (rushkv.OutcomeUnknown, lambda: asyncio.run(client.put(key, ""))),
] * 8
from concurrent.futures import ThreadPoolExecutor
assert all(ThreadPoolExecutor(len(calls)).map(lambda pair: fails(*pair), calls))
assert time.monotonic() - started < {3 + 2 * SLACK}
os._exit(0)
"""
    assert warnings_of(script, DAEMONIZE + code) == []
