"""The cache backend, in Django's own tests and in an application."""

import http.cookiejar
import json
import os
import subprocess
import sys
import tarfile
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from django.core.exceptions import ImproperlyConfigured

import rushkv.django
from harness import REPO, WAIT_MAX, free_port, poll, run


@pytest.fixture
def new_cache(shared, key):
    def new(key_prefix="", **options):
        options = {"prefix": key, "timeout": WAIT_MAX, **options}
        return rushkv.django.Cache(shared.url, {"KEY_PREFIX": key_prefix, "OPTIONS": options})

    return new


def test_clear_deletes_only_the_keys_of_its_cache(kv, key, new_cache):
    caches = [new_cache(""), new_cache("a"), new_cache("a:1"), new_cache("a/b"), new_cache(prefix=key + "2")]
    kv.put(key + "/other", "")
    for cache in caches:
        cache.set_many({str(number): number for number in range(300)})
    for at, cache in enumerate(caches):
        cache.clear()
        assert [other.get("299") for other in caches] == [None] * (at + 1) + [299] * (len(caches) - at - 1)
    assert [record.key.decode() for record in kv.scan(key)] == [key + "/other"]
    for prefix in ("", None):
        with pytest.raises(ImproperlyConfigured, match="prefix"):
            new_cache(prefix=prefix)


@pytest.mark.filterwarnings("ignore:Cache key will cause errors")
def test_any_key_and_any_number_fit(new_cache):
    cache = new_cache()
    values = {"k" * 5000: True, "k" * 5001: 2**63 - 1, "\ud800": 1.5, **{f"big{at}": bytes(900_000) for at in range(5)}}
    assert cache.set_many(values) == [] and cache.get_many(values) == values
    assert (cache.incr("k" * 5001), cache.incr("\ud800"), cache.get("k" * 5000)) == (2**63, 2.5, True)


# Django's tests, with their settings. Only a cache that evicts keys can run the tests of culling, which skip themselves.
SUITE = """
from django.test import TestCase, override_settings
from cache import tests as cache
from sessions_tests import tests as sessions
from rushkv.django import SessionStore

BACKEND = {"BACKEND": "rushkv.django.Cache", "LOCATION": URL}

@override_settings(CACHES=cache.caches_setting_for_tests(exclude={"cull", "zero_cull"}, **BACKEND))
class CacheTests(cache.BaseCacheTests, TestCase):
    def tearDown(self):
        for each in cache.caches.all():
            each.clear()

@override_settings(CACHES={"default": BACKEND})
class CacheSessionTests(sessions.CacheSessionTests): pass

class OwnSessionTests(CacheSessionTests):
    backend = SessionStore

@override_settings(CACHES={"default": BACKEND})
class CacheDBSessionTests(sessions.CacheDBSessionTests): pass
"""


@pytest.mark.slow
def test_the_tests_of_django_pass(shared, tmp_path):
    download = ["download", "--quiet", "--no-deps", "--no-binary=django", f"django=={django.__version__}"]
    subprocess.run([sys.executable, "-m", "pip", *download], cwd=tmp_path, check=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path, filter="data")
    tests = next(tmp_path.glob("*/tests"))
    (tests / "cache/test_rushkv.py").write_text(f"URL = {shared.url!r}\n{SUITE}", encoding="utf-8")
    argv = [sys.executable, "runtests.py", "--parallel=1", "--verbosity=2", "cache.test_rushkv"]
    # This label makes Django install the models of these tests.
    argv.append("sessions_tests.models")
    report = run(argv, cwd=tests, timeout=10 * WAIT_MAX).stderr
    print(report)
    assert report.count("... ok") > 150 and report.count("... skipped") == 3


def test_an_outage_logs_nobody_out():
    code = f"""if True:
        from django.conf import settings
        options = {{"BACKEND": "rushkv.django.Cache", "LOCATION": "127.0.0.1:{free_port()}", "OPTIONS": {{"timeout": 0.1}}}}
        settings.configure(CACHES={{"default": options}})
        import rushkv.django
        rushkv.django.SessionStore("a" * 32).get("user")
    """
    assert "rushkv.Unavailable" in run([sys.executable, "-c", code], ok=(1,)).stderr


def test_an_application_loses_no_request_when_a_node_is_killed(cluster):
    address = f"127.0.0.1:{free_port()}"
    env = {
        **os.environ,
        "RUSHKV_URL": cluster.add_user("web", "read,write app/*")["url"],
        "REQUESTS_PER_MINUTE": "1000",
    }
    argv = [sys.executable, REPO / "examples/django_site.py", "runserver", "--noreload", address]
    server = subprocess.Popen(argv, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def browse(number):
        cookies = urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), cookies)
        pages = []
        for visit in range(40):
            if (number, visit) == (0, 10):
                cluster.nodes[0].kill()
            pages.append(json.load(browser.open(f"http://{address}/", timeout=WAIT_MAX)))
        assert [page["visits"] for page in pages] == list(range(1, 41))
        return [page["requests"] for page in pages]

    try:
        curl = ["curl", "--noproxy", "*", f"http://{address}/missing"]
        poll("Django serves", lambda: run(curl, ok=None).returncode == 0, WAIT_MAX)
        with ThreadPoolExecutor(4) as browsers:
            counts = [count for counts in browsers.map(browse, range(4)) for count in counts]
    finally:
        server.kill()
        server.wait()
    assert sorted(counts) == list(range(1, 161))
