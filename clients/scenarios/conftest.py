import functools

import pytest
from driver import DRIVERS, Driver


@pytest.fixture
def start_driver():
    """Return a function that starts a client of any library."""
    drivers = []

    def start(library, url):
        drivers.append(Driver(library, url))
        return drivers[-1]

    yield start
    for driver in drivers:
        driver.process.kill()
        driver.process.wait()


@pytest.fixture(params=DRIVERS)
def connect(request, start_driver):
    """Return a function that starts a client of the library under test."""
    return functools.partial(start_driver, request.param)
