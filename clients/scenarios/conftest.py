import functools

import pytest

from harness.driver import ALL_DRIVERS, Driver


@pytest.fixture
def start_driver():
    """Return a function that starts a client of any library."""
    drivers = []

    def start(library, url, **variables):
        drivers.append(Driver(library, url, **variables))
        return drivers[-1]

    yield start
    for driver in drivers:
        driver.close()


# The Python library binds the Rust client, so the quick tests cover that, too.
@pytest.fixture(params=[pytest.param(name, marks=[pytest.mark.slow] if name == "rust" else []) for name in ALL_DRIVERS])
def connect(request, start_driver):
    """Return a function that starts a client of the library under test."""
    return functools.partial(start_driver, request.param)
