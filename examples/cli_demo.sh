#!/bin/sh
# Demonstrates rushkv-cli on a running node. Start a node first:
#
#   ./rushkv -id=node1 -addr=localhost -port=8080 -data=./data/node1
#
# Usage: examples/cli_demo.sh [HOST:PORT]
# The demo only uses keys that start with "demo:", and deletes them at the end.
set -eu

server=${1:-${RUSHKV_SERVER:-localhost:8080}}
cli=${RUSHKV_CLI:-}
if [ -z "$cli" ]; then
    beside=$(dirname "$0")/../rushkv-cli
    if [ -x ./rushkv-cli ]; then cli=./rushkv-cli
    elif [ -x "$beside" ]; then cli=$beside
    else cli=rushkv-cli; fi
fi
if ! command -v "$cli" >/dev/null; then
    echo "cli_demo.sh: rushkv-cli not found; run make build, or set RUSHKV_CLI" >&2
    exit 1
fi

step() {
    printf '\n== %s\n' "$1"
}

# Prints a command and runs it.
run() {
    printf '$ rushkv-cli %s\n' "$*"
    "$cli" -server="$server" "$@"
}

# Runs a command that must exit with the given code.
expect() {
    want=$1
    shift
    code=0
    run "$@" || code=$?
    if [ "$code" -ne "$want" ]; then
        echo "exit code $code, expected $want" >&2
        exit 1
    fi
    echo "(exit code $code)"
}

step "Batch mode, compatible with the original Go version"
run -batch -commands="put demo:user:1 {\"name\":\"Alice\",\"age\":30}"
run -batch -commands="get demo:user:1"
run -batch -commands="put demo:user:2 {\"name\":\"Bob; the builder\"}; get demo:user:2; exists demo:user:2"

step "The same commands as subcommands"
run put demo:greeting "hello, world"
run get demo:greeting
echo
printf 'from a pipe' | run put demo:piped -
run get demo:piped
echo

step "Preconditions: write only if the key has not changed"
run put demo:once 1 --if-absent
expect 4 put demo:once 2 --if-absent
etag=$("$cli" -server="$server" -o json get demo:once | sed -n 's/.*"etag":"\([0-9a-f]*\)".*/\1/p')
run put demo:once 2 --if-match "$etag"

step "Missing keys have their own exit code"
expect 3 get demo:nothing
expect 3 exists demo:nothing
expect 0 exists demo:once

step "Scans with readable or JSON output"
run scan demo: -o table
run scan --prefix demo:user: --limit 1 -o json

step "The cluster"
run cluster -o table
run stats -o table

step "Clean up"
run -batch -commands="delete demo:user:1; del demo:user:2; del demo:greeting; del demo:piped; del demo:once"
