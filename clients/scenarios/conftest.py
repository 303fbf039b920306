import pytest
from driver import DRIVERS, Driver


@pytest.fixture(params=DRIVERS)
def connect(request):
    """Return a function that starts a client of the library under test."""
    drivers = []

    def start(url):
        drivers.append(Driver(request.param, url))
        return drivers[-1]

    yield start
    for driver in drivers:
        driver.process.kill()
        driver.process.wait()
