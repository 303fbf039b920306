"""Counts and deletions with the blocking client, and their interruption. The shared scenarios cover faults."""

import asyncio
import pickle
import signal
import subprocess
from collections.abc import Callable

import pytest

import rushkv
from harness import WAIT_MAX, SecuredCluster, poll


def test_counts_and_deletions_name_their_keys_like_a_scan(kv: rushkv.Client, key: str) -> None:
    kv.batch(rushkv.Put(f"{key}:{name}", "v") for name in ("a:1", "a:2", "b:1", "c:1"))
    size = len(f"{key}:a:1v")
    assert kv.count(key) == rushkv.Count(keys=4, bytes=4 * size)
    assert kv.count(start=f"{key}:b", end=f"{key}:c") == (1, size)
    parts = kv.count_by_prefix(f"{key}:", separator=":")
    assert [(prefix[-2:], count.keys) for prefix, count in parts.items()] == [(b"a:", 2), (b"b:", 1), (b"c:", 1)]
    assert (kv.delete_range(f"{key}:a"), kv.delete_range(start=key, end=f"{key}:c"), kv.count(key).keys) == (2, 1, 1)


def test_a_deletion_shows_its_progress_and_resumes_from_its_token(kv: rushkv.Client, key: str) -> None:
    kv.put(key + "old", "")
    begun = kv.begin_deletion(key)
    assert (begun.complete, begun.deleted, kv.exists(key + "old")) == (False, 0, True)
    with pytest.raises(TypeError, match="token"):
        pickle.dumps(begun)
    kv.put(key + "new", "")

    resumed = kv.resume_deletion(key, token=begun.token)
    while not resumed.complete:
        resumed.step()
    assert (resumed.token, resumed.deleted, resumed.finish()) == (b"", 1, 1)
    assert [record.key.decode() for record in kv.scan(key)] == [key + "new"]


@pytest.mark.parametrize(
    ("name", "kind", "call"),
    [
        ("all keys", rushkv.InvalidArgument, lambda kv: kv.delete_range()),
        ("all keys", rushkv.InvalidArgument, lambda kv: kv.begin_deletion(start="")),
        ("prefix", TypeError, lambda kv: kv.delete_range(None)),
        ("prefix", ValueError, lambda kv: kv.count("a", end="b")),
        ("depth", ValueError, lambda kv: kv.count_by_prefix(depth=0)),
        ("separator", ValueError, lambda kv: kv.count_by_prefix(separator="")),
        ("token", TypeError, lambda kv: kv.resume_deletion("a", token=None)),
        ("token", rushkv.InvalidArgument, lambda kv: kv.resume_deletion("a", token=b"damaged").finish()),
    ],
)
def test_a_wrong_argument_is_named(
    kv: rushkv.Client, name: str, kind: type[Exception], call: Callable[[rushkv.Client], object]
) -> None:
    with pytest.raises(kind, match=name):
        call(kv)


def test_a_deletion_continues_after_a_failure_and_a_cancellation(proxied: SecuredCluster) -> None:
    async def delete() -> int:
        assert proxied.proxy
        kv = rushkv.asyncio.connect(proxied.url, timeout=WAIT_MAX)
        await kv.batch(rushkv.Put(f"a/{number}", "") for number in range(20))
        deletion = await kv.begin_deletion("a/")
        with proxied.proxy.losing_responses():
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(deletion.finish(), 0.3)
            with pytest.raises(rushkv.OutcomeUnknown) as failed:
                await kv.with_timeout(0.3).resume_deletion("a/", token=deletion.token).finish()
        assert failed.value.metadata["deleted"] == "0"
        return await deletion.finish()

    assert asyncio.run(delete()) == 20


def test_a_deletion_continues_after_ctrl_c(
    proxied: SecuredCluster, script: Callable[[str, str], subprocess.Popen[str]]
) -> None:
    code = """
        import signal
        # Tests in the background of a shell inherit that SIGINT is ignored.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        kv.put("a/1", "")
        deletion = kv.begin_deletion("a/")
        input("begun\\n")
        try:
            deletion.finish()
        except KeyboardInterrupt:
            input("interrupted\\n")
        print(deletion.finish())
    """
    process = script(code, proxied.url)
    assert proxied.proxy and process.stdin and process.stdout
    assert process.stdout.readline() == "begun\n"
    with proxied.proxy.losing_responses():
        print(file=process.stdin, flush=True)
        poll("the step has deleted the key", lambda: proxied.read("a/1") is None, WAIT_MAX)
        process.send_signal(signal.SIGINT)
        assert process.stdout.readline() == "interrupted\n"
    assert process.communicate("\n", timeout=WAIT_MAX)[0] == "1\n"
