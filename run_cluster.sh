#!/usr/bin/env bash
# Starts a cluster of three nodes on localhost:8080 to 8082 that store their data in ./data/cluster. Ctrl-C stops it.
#   NODES=4       another number of nodes, up to 16; from four on, the replicas of a dead node move after 20 s
#   SECURE=1      with TLS and a token, in ./data/secure-cluster
#   MODE=release  optimised nodes
set -eu
cd "$(dirname "$0")"
fail() {
    echo "run_cluster.sh: $1" >&2
    exit 2
}
# Prints $1 in lower case and without the white space around it, or $2 if it is blank.
setting() {
    local text
    text=$(printf %s "$1" | tr '[:upper:]' '[:lower:]' | sed 's/^[[:space:]]*//; s/[[:space:]]*$//')
    printf %s "${text:-$2}"
}
quote() { printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")"; }
count=$(setting "${NODES:-}" 3)
case $count in [1-9] | 1[0-6]) ;; *) fail "NODES is $(printf %q "$NODES"); use a number from 1 to 16" ;; esac
case $(setting "${SECURE:-}" 0) in
    0 | false | off | no) dir=data/cluster host=localhost scheme=http secret= ;;
    # Generated gRPC clients accept a list of IP addresses, but not of names.
    1 | true | on | yes) dir=data/secure-cluster host=127.0.0.1 scheme=https secret=data/secure-cluster/cluster.secret ;;
    *) fail "SECURE is $(printf %q "$SECURE"); use 0 or 1" ;;
esac
[ ! -d "$dir/node$((count + 1))" ] || fail "the cluster in $dir has more than $count nodes; raise NODES, delete the directories of those that have left, or delete $dir to start without data"
make --no-print-directory build MODE="$(setting "${MODE:-}" dev)"
mkdir -p "$dir"
# These may be left over from another cluster.
unset RUSHKV_URL RUSHKV_CA_FILE RUSHKV_TOKEN_FILE
# The path of a socket must be absolute and short, which $PWD may not be.
short=$(mktemp -d /tmp/rushkv.XXXXXX)
trap 'rm -r "$short"' EXIT
ln -s "$PWD/$dir/node1" "$short/node1"
ctl() { ./rushkvctl -s "unix:$short/node1/admin.sock" "$@"; }
if [ -n "$secret" ] && [ ! -e "$secret" ]; then ./rushkvctl secret generate "$secret" >/dev/null; fi
peers=$(seq -f "$host:%g" 8080 $((8079 + count)) | paste -s -d , -)
# By default, up to three nodes would get one partition, and hide what a program has to cope with in a larger cluster.
if [ "$count" -le 3 ]; then partitions=4; else partitions=auto; fi
pids=
# Start each node in its own process group. Otherwise Ctrl-C would reach it twice: directly and through this script.
set -m
for n in $(seq "$count"); do
    ./rushkv -id="node$n" -addr="$host" -port=$((8079 + n)) -data="./$dir/node$n" --set "peers=$peers" \
        --set "cluster.partitions=$partitions" --set cluster.replace_after=20s --set "security.secret_file=$secret" </dev/null >>"$dir/node$n.log" 2>&1 &
    pids="$pids $!"
done
set +m
stop() {
    trap - HUP INT TERM
    # Stop only the processes started here. Each node transfers leadership and closes its data before it exits.
    # shellcheck disable=SC2086  # one word for each process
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
            tail -n 3 "$dir"/node*.log >&2
            stop 1
        fi
    done
}
echo "waiting for $count nodes; their logs are in $dir" >&2
tries=0
while :; do
    is_healthy=no
    if ctl cluster health >/dev/null 2>&1; then is_healthy=yes; fi
    all_run
    if [ "$is_healthy" = yes ]; then
        # A node whose port is in use exits shortly after it starts, so wait a moment and check again.
        sleep 0.5
        all_run
        break
    fi
    tries=$((tries + 1))
    if [ "$tries" -ge 120 ]; then
        echo "run_cluster.sh: the cluster is not healthy after a minute; see $dir/*.log, or delete $dir to start again" >&2
        stop 1
    fi
    sleep 0.5
done
# Write the process ids only now. A second run of this script fails earlier, and must not replace those of the first.
n=0
for pid in $pids; do
    n=$((n + 1))
    echo "$pid" >"$dir/node$n.pid"
done
trap 'rm -rf "$short" "$dir"/node*.pid' EXIT
ctl node list || stop 1
variables="RUSHKV_SERVER=$peers"
if [ -n "$secret" ]; then
    ./rushkvctl secret ca "$secret" >"$dir/ca.pem" || stop 1
    if [ ! -s "$dir/token" ]; then
        user=$(ctl -o json user add demo --allow 'read,write *' --allow monitor,admin) || stop 1
        (umask 077 && echo "$user" | grep -o 'rushkv-token-[0-9a-f]*' | head -n 1 >"$dir/token")
    fi
    variables="$variables RUSHKV_CA_FILE=$(quote "$PWD/$dir/ca.pem") RUSHKV_TOKEN_FILE=$(quote "$PWD/$dir/token")"
fi
echo "To use all nodes, run this in another terminal:" >&2
# RUSHKV_URL would take precedence.
variables="$variables; unset RUSHKV_URL"
[ -n "$secret" ] || variables="$variables RUSHKV_CA_FILE RUSHKV_TOKEN_FILE"
echo "export $variables"
echo "The console is at $scheme://localhost:8080/${secret:+ and needs the token in $dir/token}" >&2
echo "the cluster is ready; its logs and process ids are in $dir; press Ctrl-C to stop it" >&2
wait
