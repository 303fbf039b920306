"""A scan needs only the partitions that can have its keys."""

from harness import WAIT_MAX, Cluster, cli, poll


def test_a_scan_of_a_tag_works_while_other_partitions_are_down():
    with Cluster(2, "cluster.partitions=4", "cluster.replicas=1") as cluster:
        alive, dead = cluster.nodes

        def run(*words):
            return cli("-s", alive.address, "--timeout=1s", *words, ok=None)

        tags = [f"{{{number}}}/" for number in range(8)]
        for tag in tags:
            poll("the key is written", lambda tag=tag: run("put", tag + "key", "v").returncode == 0, WAIT_MAX)
        dead.kill()
        served = [tag for tag in tags if run("get", tag + "key").returncode == 0]
        assert 0 < len(served) < len(tags)
        for tag in tags:
            for flags in [], ["--stale"]:
                scan = run("scan", tag, *flags)
                assert (scan.returncode, scan.stdout) == ((0, f"{tag}key\tv\n") if tag in served else (5, ""))
