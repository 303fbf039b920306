"""Finds and undoes a deletion under load, keeps a standby through kills, and measures both on ten million changes.

It needs the programs of `make build`, and prints its figures with `pytest -s`.
"""

import json
import re
import subprocess
import threading
import time

import test_backup
from harness import WAIT_MAX, Cluster, SecuredCluster, background, binary, poll, run, single_node

minio, backup_key = test_backup.minio, test_backup.backup_key


def tool(name, node, *words):
    return background(binary(name), "-s", node.socket, *words)


def keys_of(cluster, prefix=""):
    rows = map(json.loads, cluster.cli("export", "-", "--prefix", prefix).stdout.splitlines())
    return {row["key"]: row["value"] for row in rows if "key" in row}


def put_all(cluster, keys):
    cluster.cli("import", "-", stdin="".join(json.dumps({"key": k, "value": v}) + "\n" for k, v in keys.items()))


def backups(url):
    return [row for row in test_backup.data("backup", "list", url) if row["point_count"]]


def test_three_commands_undo_a_deletion_across_a_split_and_two_backups(minio):
    url, model = "s3://bucket/undo", {f"shop/orders/{number}": f"order {number}" for number in range(100_000)}
    with (
        SecuredCluster(3, rules=["read,write shop/*"]) as cluster,
        tool("rushkvctl", cluster.nodes[0], "backup", "run", url, "--point-every=2s", "--full-every=8s"),
        tool("rushkv-cli", cluster.nodes[1], "bench", "put", "--clients=4", "--duration=1h", "--prefix=shop/carts/"),
    ):
        put_all(cluster, model)
        poll("the backup has begun a while ago", lambda: sum(row["point_count"] for row in backups(url)) > 1, WAIT_MAX)
        last_writes = {f"shop/orders/{number}": "last" for number in range(99_990, 100_010)}
        put_all(cluster, last_writes)
        model |= last_writes
        job = {"RUSHKV_URL": cluster.add_user("cleanup-job", "read,write shop/*")["url"]}
        run([binary("rushkv-cli"), "delete", "--prefix=shop/orders/1", "--yes"], env=job)
        cluster.split()
        count = len(backups(url))
        poll("there is another backup", lambda: len(backups(url)) > count, 2 * WAIT_MAX)
        run([binary("rushkv-cli"), "delete", "--prefix=shop/orders/", "--yes"], env=job)
        again = {f"shop/orders/{number}": "again" for number in range(0, 100_000, 100)}
        put_all(cluster, again)

        def entries():
            found = [row["change"].split() for row in cluster.ask("audit") if row["user"] == "cleanup-job"]
            return found if sum(int(words[1]) for words in found) == len(model) else None

        times = [
            time for words in poll("the audit log has all deletes", entries, WAIT_MAX) for time in words[-1].split("..")
        ]
        history = test_backup.data("backup", "history", url, "--prefix=shop/orders/")
        assert sum(row["deletes"] for row in history) == len(model) and not any(row["has_gap"] for row in history)
        undo = [
            "restore",
            url,
            "--prefix=shop/orders/",
            f"--undo={min(times)}..{max(times)}",
            "--only=deletes",
            "--yes",
        ]
        with tool("rushkvctl", cluster.nodes[2], *undo) as interrupted:
            poll("the undo has begun", lambda: len(keys_of(cluster, "shop/orders/9")) > 200, WAIT_MAX, 0.01)
            interrupted.kill()
        *skipped, counts = map(json.loads, cluster.ctl("-o", "json", *undo).stdout.splitlines())
        print(counts)
        assert sorted(row["skipped_key"] for row in skipped) == sorted(again)
        assert keys_of(cluster, "shop/orders/") == model | again


def lag_of(cluster):
    """Return the largest lag that a node reports."""
    pages = [node.get("/metrics")[1] for node in cluster.running()]
    return max(int(re.search(r"^rushkv_node_standby_lag_seconds (\d+)", page, re.M)[1]) for page in pages)


def write_steadily(cluster, stopping, written):
    """Put or delete 2,000 of 50,000 keys each second."""
    started = time.monotonic()
    with subprocess.Popen(
        [binary("rushkv-cli"), "-s", cluster.servers, "-batch", "--in-flight=64"],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as writer:
        while not stopping.wait(started + len(written) / 10 - time.monotonic()):
            numbers = range(200 * len(written), 200 * len(written) + 200)
            writer.stdin.writelines(
                f"put k{n % 50_000} {n:0100}\n" if n % 8 else f"delete k{(n - 999) % 50_000}\n" for n in numbers
            )
            writer.stdin.flush()
            written.append(time.monotonic() - started)


def test_a_standby_follows_through_kills_and_serves_soon_after_the_loss(minio):
    url, stopping, written, lags = "s3://bucket/standby", threading.Event(), [], []
    token = ["lock", "leader", "--", "printenv", "RUSHKV_FENCING_TOKEN"]
    with Cluster(3) as first, Cluster(1) as check, Cluster(3, "cluster.await_restore=true") as second:
        writer = threading.Thread(target=write_steadily, args=(first, stopping, written))
        with tool("rushkvctl", first.nodes[0], "backup", "run", url, "--full-every=40s") as runner:
            writer.start()
            try:
                poll("there is a backup", lambda: backups(url), WAIT_MAX)
                for number in range(9):
                    with background(binary("rushkvctl"), "-s", second.servers, "restore", url, "--follow") as follower:
                        for second_of_round in range(17):
                            time.sleep(1)
                            lags.append(lag_of(second))
                            if second_of_round == 5:
                                second.nodes[number % 3].kill()
                            if second_of_round == 9:
                                second.nodes[number % 3].start()
                                second.nodes[number % 3].await_ready()
                        follower.kill()
                first.nodes[1].restart()
                old_token = int(first.cli(*token).stdout)
            finally:
                stopping.set()
                runner.kill()
                writer.join()
        first.kill_all()
        lost_at = time.monotonic()
        point = second.ask("restore", url, "--promote")["point"]
        new_token = int(second.cli(*token).stdout)
        outage = time.monotonic() - lost_at
        rate = 200 * len(written) / written[-1]
        print(
            f"{rate:.0f} writes/s, {len(backups(url))} backups, at most {max(lags)} s behind, serves after {outage:.1f} s"
        )
        assert rate > 1950 and max(lags) <= 30 and outage < 10 and new_token > old_token
        assert sum(".point" in row["change"] for row in second.ask("audit")) == 2, "one load, and the promotion"
        check.ctl("restore", url, "--at", point)
        assert keys_of(second, "k") == keys_of(check, "k")


def measure(node, *words):
    """Return the seconds and the peak memory of a command, in MiB."""
    done = run(["/usr/bin/time", "-f", "%e %M", binary("rushkvctl"), "-s", node.socket, *words], timeout=1200)
    seconds, kibibytes = done.stderr.split()[-2:]
    return float(seconds), int(kibibytes) // 1024


def test_ten_million_changes_take_little_memory(scratch):
    url = scratch / "target"
    with single_node() as node:
        with tool("rushkvctl", node, "backup", "run", url, "--point-every=2s"):
            poll("there is a backup", lambda: backups(url), WAIT_MAX)
            # It puts each of a million keys nine times, and then deletes them.
            node.cli(
                "bench",
                "batch",
                "--clients=2",
                "--keys=1000000",
                "--count=70313",
                "--value-size=100",
                "--duration=1h",
                timeout=1800,
            )
            time.sleep(5)
        history = test_backup.data("backup", "history", url, "--prefix=bench:")
        changes = sum(row["puts"] + row["deletes"] for row in history)
        assert changes >= 9_900_000, history
        window = f"--undo={history[len(history) // 2]['from']}..{history[-1]['to']}"
        for number in range(3):
            commands = {
                "verify": ["backup", "verify", url],
                "history of a prefix": ["backup", "history", url, "--prefix=bench:"],
                "history of a key": ["backup", "history", url, "--key=bench:000000017"],
                "undo of 100,000 deletes": [
                    "restore",
                    url,
                    f"--prefix=bench:000{number}",
                    window,
                    "--only=deletes",
                    "-y",
                ],
            }
            if number == 2:
                commands["undo of a million keys"] = ["restore", url, "--prefix=bench:", window, "-y"]
            results = {name: measure(node, *words) for name, words in commands.items()}
            print(changes, "changes; seconds and MiB:", results)
            assert all(mebibytes <= 256 for _, mebibytes in results.values())


def test_an_undo_of_four_million_keys_takes_several_passes_and_little_memory(scratch):
    url, count = scratch / "target", 4_000_000
    with single_node() as node:
        with tool("rushkvctl", node, "backup", "run", url, "--point-every=2s"):
            poll("there is a backup", lambda: backups(url), WAIT_MAX)
            lines = "".join(f'{{"key": "many/{number:07}", "value": ""}}\n' for number in range(count))
            node.cli("import", "-", stdin=lines, timeout=1800)
            node.cli("put", "last", "")
            last = ["backup", "history", url, "--key=last", "--from=1m"]
            (written,) = poll("the backup has all keys", lambda: test_backup.data(*last), WAIT_MAX)
        start = test_backup.data("backup", "history", url, "--prefix=many/")[0]["from"]
        seconds, mebibytes = measure(node, "restore", url, "--prefix=many/", f"--undo={start}..{written['to']}", "-y")
        print(f"{seconds} s, {mebibytes} MiB")
        assert mebibytes <= 256 and node.cli("count", "--prefix=many/").stdout.split()[0] == "0"
