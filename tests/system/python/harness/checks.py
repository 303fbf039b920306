"""Checks: each prints a PASS or FAIL line, followed by the details of a failure, and is counted."""

import contextlib
import sys
import time

_passed = 0
_failed = 0


class Failed(Exception):
    """A check has failed. The message contains the observed state."""


class _Abort(Exception):
    """A check that later checks depend on has failed."""


@contextlib.contextmanager
def check(name, needed=False):
    """Run the block as one check. If a `needed` check fails, stop the script."""
    global _passed, _failed
    start = time.monotonic()
    try:
        yield
    except _Abort:
        raise
    except Exception as error:  # a check reports every error in its block
        _failed += 1
        print(f"FAIL {name} ({time.monotonic() - start:.1f} s)", flush=True)
        kind = "" if isinstance(error, (Failed, AssertionError)) else f"{type(error).__name__}: "
        for line in f"{kind}{error}".splitlines() or [""]:
            print(f"     {line}", flush=True)
        if needed:
            raise _Abort(name) from error
    else:
        _passed += 1
        print(f"PASS {name} ({time.monotonic() - start:.1f} s)", flush=True)


def note(text):
    """Print a useful detail, such as a measurement or a version."""
    print(f"     {text}", flush=True)


def finish(main):
    """Run a script's `main` and exit with 0 if there was at least one check and all passed."""
    global _failed
    try:
        main()
    except _Abort as abort:
        print(f"     stopped: the remaining checks depend on '{abort}'", flush=True)
    except Exception as error:
        _failed += 1
        print(f"FAIL outside any check: {type(error).__name__}: {error}", flush=True)
    sys.exit(0 if _failed == 0 and _passed > 0 else 1)
