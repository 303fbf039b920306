# shellcheck shell=bash
# Runs a list of steps for `.ci/run` and `tests/release`, and stops at the first one that fails.
#
# Set `results` to a directory before the first step. Each step writes its output to NAME.log there, and its duration to
# NAME.passed if it succeeds. A step that has passed is not run again, so a run can continue where an earlier one stopped.

export CACHE="${CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/rushkv}"
export CARGO_TERM_COLOR=never
# Test with the allocator of the packages. In a long run, some optimisation saves more time than it takes.
export RUSHKV_CARGO_FLAGS="--features jemalloc --config tests/optimised.toml"

# The files of the steps that have passed, without their extensions.
passed_steps=()
# The process id of the running step.
child=

# Stops the running step. make and cargo forward the signal.
stop_step() {
    trap - TERM INT EXIT
    if [[ -n $child ]] && kill -TERM "$child" 2>/dev/null; then
        wait "$child" 2>/dev/null || true
    fi
}
trap 'stop_step; exit 143' TERM INT
trap stop_step EXIT

# step NAME COMMAND...
step() {
    local name=$1
    local file=${results:?}/${name//[\/:]/-}
    shift
    # The second step would count as passed without having run.
    if [[ " ${passed_steps[*]} " == *" $file "* ]]; then
        echo "=== $name: two steps have this name; rename one of them"
        exit 1
    fi
    if [[ -e $file.passed ]]; then
        echo "=== $name: has passed before"
        passed_steps+=("$file")
        return
    fi

    echo "=== $name: $*"
    mkdir -p "$results"
    : >"$file.log"
    local start=$SECONDS code=0
    # In the background, because the shell handles signals only between commands.
    "$@" >"$file.log" 2>&1 </dev/null &
    child=$!
    tail -n +1 -s 0.3 -f --pid="$child" "$file.log" &
    local reader=$!
    wait "$child" || code=$?
    child=
    wait "$reader" || true

    if ((code != 0)); then
        echo "=== $name failed after $((SECONDS - start)) s with exit code $code; its output is in $file.log"
        exit "$code"
    fi
    echo $((SECONDS - start)) >"$file.passed"
    passed_steps+=("$file")
}

# root_step NAME COMMAND...: like `step`, but as root, and for at most an hour. sudo must work without a password.
root_step() {
    set -- "$1" timeout --kill-after=90 "${RUSHKV_SLACK:-1}h" "${@:2}"
    if ((EUID == 0)); then
        step "$@"
        return
    fi
    local variables=("PATH=$PATH" "HOME=$HOME") variable
    for variable in CACHE "${!CARGO@}" "${!RUSTUP_@}" "${!RUSHKV_@}"; do
        variables+=("$variable=${!variable}")
    done
    step "$1" sudo -n env "${variables[@]}" "${@:2}"
}

# Prints the duration of each step, and the total of their tests.
print_summary() {
    local file seconds=0 tests=0 count
    echo "=== durations"
    for file in "${passed_steps[@]}"; do
        printf '%6d s  %s\n' "$(<"$file.passed")" "${file##*/}"
        seconds=$((seconds + $(<"$file.passed")))
        count=$(sed -n 's/^=* *\([0-9][0-9]*\) passed[, ].*/\1/p' "$file.log" | tail -n 1)
        tests=$((tests + ${count:-0}))
    done
    printf '%6d s  in total\n' "$seconds"
    echo "$tests passed, 0 failed"
}
