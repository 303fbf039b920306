# shellcheck shell=bash
# Runs a list of steps for `.ci/run` and `tests/release`, and stops at the first one that fails.
#
# Set `results` to a directory before the first step. Each step writes its output to NAME.log there, and its duration to
# NAME.passed if it succeeds. A step that has passed is not run again, so a run can continue where an earlier one stopped.

export CACHE="${CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/rushkv}"
export CARGO_TERM_COLOR=never
# Test with the allocator of the packages. In a long run, some optimisation saves more time than it takes.
export RUSHKV_CARGO_FLAGS="--features jemalloc --config tests/optimised.toml"

# The files of the steps that have started, without their extensions.
steps=()
# The files of the steps in the background, by their process ids.
declare -A in_background=()

# Prints the ids of a process's children, of theirs, and so on.
descendants() {
    local child
    for child in $(pgrep -P "$1"); do
        echo "$child"
        descendants "$child"
    done
}

# Stops the running steps. make and cargo don't forward the signal to all that they have started.
stop_steps() {
    trap - TERM INT EXIT
    # shellcheck disable=SC2046  # one word for each process
    kill -TERM $(descendants $$) 2>/dev/null || true
    wait
}
trap 'stop_steps; exit 143' TERM INT
trap stop_steps EXIT

# Sets `file` for a new step.
register() {
    file=${results:?}/${1//[\/:]/-}
    # The second step would count as passed without having run.
    if [[ " ${steps[*]} " == *" $file "* ]]; then
        echo "=== $1: two steps have this name; rename one of them"
        exit 1
    fi
    steps+=("$file")
    mkdir -p "$results"
}

# step NAME COMMAND...
step() {
    local file
    register "$1"
    run_step "$@"
}

# run_step NAME COMMAND...: runs the step that `register` has set `file` for.
run_step() {
    local name=$1
    shift
    if [[ -e $file.passed ]]; then
        echo "=== $name: has passed before"
        return
    fi

    echo "=== $name: $*"
    : >"$file.log"
    local start=$SECONDS code=0
    # In the background, because the shell handles signals only between commands.
    "$@" >"$file.log" 2>&1 </dev/null &
    local child=$!
    tail -n +1 -s 0.3 -f --pid="$child" "$file.log" &
    local reader=$!
    wait "$child" || code=$?
    wait "$reader" || true

    if ((code != 0)); then
        echo "=== $name failed after $((SECONDS - start)) s with exit code $code; its output is in $file.log"
        exit "$code"
    fi
    echo $((SECONDS - start)) >"$file.passed"
}

# background_step NAME COMMAND...: runs beside the later steps, while they leave a core idle. The command must have no
# time limits. `finish_background_steps` prints its output, and fails if it has failed.
background_step() {
    local file
    register "$1"
    echo "=== $1: runs in the background"
    run_step "$1" nice -n 19 "${@:2}" >"$file.report" &
    in_background[$!]=$file
}

finish_background_steps() {
    local process
    for process in "${!in_background[@]}"; do
        wait "$process" || true
        cat "${in_background[$process]}.report"
        [[ -e ${in_background[$process]}.passed ]] || exit 1
    done
}

# root_step NAME COMMAND...: like `step`, but as root, and for at most RUSHKV_SLACK hours.
# sudo must work without a password.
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
    local file tests=0 count
    echo "=== durations"
    for file in "${steps[@]}"; do
        printf '%6d s  %s\n' "$(<"$file.passed")" "${file##*/}"
        count=$(sed -n 's/^=* *\([0-9][0-9]*\) passed[, ].*/\1/p' "$file.log" | tail -n 1)
        tests=$((tests + ${count:-0}))
    done
    printf '%6d s  in this run\n' "$SECONDS"
    echo "$tests passed, 0 failed"
}
