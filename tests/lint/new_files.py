"""Runs linters and type checkers on the files that are newer than these checks: `make lint-new`.

| files | checks |
|---|---|
| Go in gateways/ | go vet and staticcheck |
| JavaScript | ESLint; in console/, also TypeScript's strict checks of JSDoc types |

The tools read whole packages and imports, so their findings in older files are dropped.
"""

import os
import pathlib
import re
import sys
from collections.abc import Iterator

from harness import REPO, node_modules, run
from harness.releases import require_commit

# The last commit without these checks.
BEFORE_THE_CHECKS = "baa6e215"

HERE = pathlib.Path(__file__).parent
GO = [REPO / "clients/go/with-go", "go"]
SECONDS = 1800


def new_files() -> list[pathlib.Path]:
    require_commit(BEFORE_THE_CHECKS)
    old = run(["git", "ls-tree", "-r", "-z", "--name-only", BEFORE_THE_CHECKS]).stdout.split("\0")
    now = run(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]).stdout.split("\0")
    return [REPO / name for name in sorted(set(now) - set(old)) if (REPO / name).is_file()]


def findings(
    argv: list[object], cwd: pathlib.Path, files: list[pathlib.Path], env: dict[str, str] | None = None
) -> Iterator[str]:
    """Run a tool whose findings start with a path and a line, and yield those in `files`."""
    done = run(argv, cwd=cwd, env=env, ok=None, timeout=SECONDS)
    output = done.stdout + done.stderr
    found = list(re.finditer(r"^(?:vet: )?([^\s:(]+)[:(]\d+[:,].*", output, re.MULTILINE))
    if done.returncode != 0 and not found:
        yield f"{argv[0]} has exited with {done.returncode}:\n{output}"
    yield from (finding[0] for finding in found if (cwd / finding[1]).resolve() in files)


def check_go(files: list[pathlib.Path]) -> Iterator[str]:
    if not files:
        return
    staticcheck = run([*GO, "-C", "clients/go/tests", "tool", "-n", "staticcheck"], timeout=SECONDS).stdout.strip()
    for package in sorted({file.parent for file in files}):
        # An error of the compiler may be in an older file, and would hide the findings in the new ones.
        compiled = run([*GO, "test", "-vet=off", "-c", "-o", os.devnull, "."], cwd=package, ok=None, timeout=SECONDS)
        if compiled.returncode != 0:
            yield compiled.stdout + compiled.stderr
            continue
        ignored = run([*GO, "list", "-f", '{{join .IgnoredGoFiles " "}}'], cwd=package, timeout=SECONDS).stdout.split()
        unseen = [name for name in ignored if package / name in files]
        yield from (f"{package / name}: not checked, because a build constraint leaves it out" for name in unseen)
        yield from findings([*GO, "vet", "."], package, files)
        yield from findings([GO[0], staticcheck, "."], package, files)


def check_javascript(files: list[pathlib.Path]) -> Iterator[str]:
    if not files:
        return
    modules = node_modules(HERE)
    eslint = [modules / ".bin/eslint", "--config", HERE / "eslint.config.mjs", "--max-warnings=0"]
    linted = run([*eslint, *files], env={"NODE_PATH": str(modules)}, ok=None, timeout=SECONDS)
    if linted.returncode != 0:
        yield linted.stdout + linted.stderr
    if sources := [file for file in files if file.is_relative_to(REPO / "console")]:
        flags = "--noEmit --checkJs --allowJs --strict --target es2023 --module esnext --moduleResolution bundler"
        yield from findings([modules / ".bin/tsc", *flags.split(), *sources], REPO, sources)


def main() -> int:
    files = new_files()
    go = [file for file in files if file.suffix == ".go" and file.is_relative_to(REPO / "gateways")]
    javascript = [file for file in files if file.suffix in (".js", ".mjs", ".cjs")]
    found = [*check_go(go), *check_javascript(javascript)]
    print(*found, f"{len(found)} findings in {len(go) + len(javascript)} new files", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
