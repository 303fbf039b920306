#!/bin/sh
# Starts a cluster of three nodes on localhost:8080 to 8082 that store their data in ./data/cluster. Ctrl-C stops it.
# The nodes are unoptimised, unless you set MODE=release.
set -eu
cd "$(dirname "$0")"
make --no-print-directory build MODE="${MODE:-dev}"
mkdir -p data/cluster
peers=localhost:8080,localhost:8081,localhost:8082
pids=
for n in 1 2 3; do
    # Start each node in its own session. Otherwise Ctrl-C would reach it twice: directly and through this script.
    RUSHKV__PEERS=$peers setsid ./rushkv -id="node$n" -addr=localhost -port=$((8079 + n)) -data="./data/cluster/node$n" \
        >>"data/cluster/node$n.log" 2>&1 &
    pids="$pids $!"
done
stop() {
    trap - HUP INT TERM
    # Stop only the processes started here. Each node transfers leadership and closes its data before it exits.
    kill $pids 2>/dev/null || true
    wait
    exit "$1"
}
trap 'stop 0' HUP INT TERM
# Another process may already use one of the ports and respond there, so also check that the nodes are running.
all_run() {
    for pid in $pids; do
        if ! kill -0 "$pid" 2>/dev/null; then
            echo "run_cluster.sh: a node has exited, possibly because its port is in use; last log lines:" >&2
            tail -n 3 data/cluster/node*.log >&2
            stop 1
        fi
    done
}
tries=0
while :; do
    is_healthy=no
    if ./rushkvctl -s localhost:8080 cluster health >/dev/null 2>&1; then is_healthy=yes; fi
    all_run
    if [ "$is_healthy" = yes ]; then
        # A node whose port is in use exits shortly after it starts, so wait a moment and check again.
        sleep 0.5
        all_run
        break
    fi
    tries=$((tries + 1))
    if [ "$tries" -ge 120 ]; then
        echo "run_cluster.sh: the cluster is not healthy after a minute; see data/cluster/*.log" >&2
        stop 1
    fi
    sleep 0.5
done
# Write the process ids only now. A second run of this script fails earlier, and must not replace those of the first.
n=0
for pid in $pids; do
    n=$((n + 1))
    echo "$pid" >"data/cluster/node$n.pid"
done
trap 'rm -f data/cluster/node[123].pid' EXIT
./rushkvctl -s "$peers" node list
echo "To use all three nodes, run this in another terminal:" >&2
echo "export RUSHKV_SERVER=$peers"
echo "the cluster is ready; its logs and process ids are in data/cluster; press Ctrl-C to stop it" >&2
wait
