"""The example applications, installed outside the repository from the packages, lose no session and no request when nodes are killed."""

import contextlib
import http.cookiejar
import json
import os
import shutil
import subprocess
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import REPO, WAIT_MAX, free_port, poll, run

pytestmark = pytest.mark.slow

INSTALL_SECONDS = 900


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages")
    run([REPO / "clients/package", directory], timeout=INSTALL_SECONDS)
    return directory


def install_express(packages, home):
    shutil.copytree(REPO / "clients/node/example", home)
    run(["npm", "install", *packages.glob("*.tgz")], cwd=home, timeout=INSTALL_SECONDS)
    assert not (home / "node_modules/keyv").exists()
    return ["node", "server.ts"]


def install_spring(packages, home):
    shutil.copytree(REPO / "clients/java/example", home, ignore=shutil.ignore_patterns("target"))
    (home / "repository").mkdir()
    run(["tar", "--extract", "--file", *packages.glob("*-maven.tar.gz")], cwd=home / "repository")
    # Maven looks there before the user's repository, which stays free of these packages.
    run(["mvn", "-B", "-q", "package", f"-Dmaven.repo.local.tail={home}/repository"], cwd=home, timeout=INSTALL_SECONDS)
    return ["java", "-XX:TieredStopAtLevel=1", "-jar", "target/visits-1.jar"]


class Browser:
    def __init__(self, port):
        self.url = f"http://127.0.0.1:{port}/"
        self.cookies = http.cookiejar.CookieJar()
        self.opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(self.cookies)
        )

    def ask(self, path="", data=None):
        """Return the body, or else the status."""
        try:
            with self.opener.open(self.url + path, data, WAIT_MAX) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def is_served(self):
        with contextlib.suppress(OSError):
            return self.ask() == 401


@contextlib.contextmanager
def application(argv, home, url):
    port = free_port()
    variables = {"RUSHKV_URL": url, "SESSION_SECRET": "test", "PORT": str(port), "SERVER_PORT": str(port)}
    with subprocess.Popen(argv, cwd=home, env=os.environ | variables | {"SERVER_ADDRESS": "127.0.0.1"}) as process:
        try:
            poll("the application serves", Browser(port).is_served, 4 * WAIT_MAX)
            yield port
        finally:
            process.kill()


@pytest.mark.parametrize("install", [install_express, install_spring])
def test_an_example_outlasts_the_kill_of_each_node(install, packages, cluster, tmp_path):
    home = tmp_path / "application"
    argv, stopping = install(packages, home), threading.Event()
    visits = dict.fromkeys(["alice", "bob", "carol"], 0)

    def browse(port, user):
        browser = Browser(port)
        assert browser.ask(f"login?user={user}", b"") is None
        while not stopping.wait(0.02):
            assert browser.ask() == {"user": user, "visits": visits[user] + 1}
            visits[user] += 1
        cookies = list(browser.cookies)
        assert browser.ask("logout", b"") is None
        for cookie in cookies:
            browser.cookies.set_cookie(cookie)
        assert browser.ask() == 401

    def wait_for_progress():
        goal = max(visits.values()) + 10
        poll("the visits continue", lambda: min(visits.values()) >= goal or any(it.done() for it in users), WAIT_MAX)

    with application(argv, home, cluster.url) as port, ThreadPoolExecutor(len(visits)) as threads:
        users = [threads.submit(browse, port, user) for user in visits]
        try:
            for node in cluster.nodes:
                wait_for_progress()
                cluster.wait_for("cluster", "restart-check")
                node.kill()
                wait_for_progress()
                node.start()
                node.await_ready()
        finally:
            stopping.set()
    for user in users:
        user.result()
