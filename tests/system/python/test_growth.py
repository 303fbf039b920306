"""A cluster with default settings grows from one partition, under a checked load.

Run `make test-clients QUICK=1` first, which builds the libraries.
"""

from harness import WAIT_MAX, CheckedLoad, SecuredCluster, poll
from harness.bank import Bank
from harness.driver import DRIVERS, Driver


def test_no_call_fails_while_three_nodes_become_six():
    with SecuredCluster(3) as cluster:
        cluster.wait_for("cluster", "health")
        assert cluster.ask("cluster", "info")["partition_count"] == 1

        clients = {library: Driver(library, cluster.url) for library in DRIVERS}
        with Bank(clients) as bank, CheckedLoad(cluster, "load/", WAIT_MAX, **cluster.files) as load:
            for _ in range(3):
                bank.await_rounds()
                cluster.add_node()

            def does_each_node_lead():
                bank.await_rounds()
                return [node["leader_count"] > 0 for node in cluster.ask("node", "list")] == [True] * 6

            poll("the partition has split, and each node leads a part", does_each_node_lead, 120 + 2 * WAIT_MAX)
            bank.await_rounds()
            print(bank.finish())
            assert not load.finish()["errors"]

        cluster.wait_for("cluster", "health")
        cluster.ctl("partition", "check")
