"""Runs the commands of three pages in docs/operations on four machines that boot a real systemd.

Each `bash` block runs on the machines named by the preceding line, such as "**On kv1, kv2**". A `text` block contains
the end of the output that the preceding `bash` block must print, in which `...` stands for any text. A line such as
"**Copy `/a/file` from kv1 to kv2**" copies a file.
"""

import concurrent.futures
import contextlib
import itertools
import re

import pytest

from harness import REPO, Failed, Machine, Switch, package, root_copy

PAGES = [
    REPO / "docs" / name for name in ("tutorial/first-cluster.md", "operations/leader.md", "operations/replace-node.md")
]
MACHINES = {"kv1": "10.0.0.1", "kv2": "10.0.0.2", "kv3": "10.0.0.3", "kv4": "10.0.0.4"}
BLOCK_SECONDS = 120


def steps(page):
    """Return the page's steps as (heading, machines, script, expected). `expected` is None if no output is shown.

    To copy a file, `script` is a tuple of the path and the source, and `machines` are the targets.
    """
    found, heading, names, block = [], "", [], None
    for line in page.read_text(encoding="utf-8").splitlines():
        if block is not None:
            if line == "```":
                kind, lines = block
                text = "\n".join(lines)
                if kind == "bash":
                    found.append([heading, names, text, None])
                else:
                    found[-1][3] = text
                block = None
            else:
                block[1].append(line)
        elif line.startswith("## "):
            heading = line[3:]
        elif seen := re.fullmatch(r"\*\*On (.+)\*\*", line):
            names = seen[1].split(", ")
        elif seen := re.fullmatch(r"\*\*Copy `(.+)` from (\w+) to (.+)\*\*", line):
            found.append([heading, seen[3].split(", "), (seen[1], seen[2]), None])
        elif line in ("```bash", "```text"):
            block = (line[3:], [])
    return found


@pytest.fixture
def machines(as_root):
    """Boot the machines on one network, with the package in /root."""
    deb = package("deb")
    with contextlib.ExitStack() as stack:
        switch = stack.enter_context(Switch())
        roots = {name: stack.enter_context(root_copy(name)) for name in MACHINES}
        machines = {name: Machine(root, name) for name, root in roots.items()}
        for name, machine in machines.items():
            stack.enter_context(machine)
            switch.plug(machine, f"{MACHINES[name]}/24")
            machine.copy_in(deb, f"/root/{deb.name}")
        yield machines


def ends_with(output, expected):
    """Return whether the output ends with the expected text, in which `...` stands for any text."""
    pattern = ".*".join(re.escape(part) for part in expected.split("..."))
    return re.search(rf"(?:\A|\n){pattern}\Z", output.rstrip(), re.DOTALL) is not None


def follow(machine, script, expected):
    done = machine.run(["bash", "-euc", script], timeout=BLOCK_SECONDS, ok=None)
    if done.returncode != 0:
        log = machine.run(["journalctl", "--no-pager", "-o", "cat", "-u", "rushkv"], ok=None).stdout
        raise Failed(f"exit code {done.returncode}\n{done.stdout[-2000:]}{done.stderr[-2000:]}\n{log[-3000:]}")
    assert expected is None or ends_with(done.stdout, expected), (
        f"the output is\n{done.stdout}\nbut the page shows\n{expected}"
    )
    return done.stdout


def test_the_pages_work(machines):
    assert {name: machine.run(["hostname", "-I"]).stdout.strip() for name, machine in machines.items()} == MACHINES
    for heading, names, script, expected in itertools.chain.from_iterable(map(steps, PAGES)):
        print(f"{heading}: {', '.join(names)}: {script}")
        if isinstance(script, tuple):
            path, source = script
            for name in names:
                machines[name].copy_in(machines[source].root / path.lstrip("/"), path)
            continue
        with concurrent.futures.ThreadPoolExecutor() as pool:
            print(*pool.map(lambda name: follow(machines[name], script, expected), names), sep="\n")
