"""Installs the Helm chart into a real Kubernetes API server, and runs its pods as processes (harness/kubelet.py) while all three
libraries write. Needs micromamba, and the drivers that `make test-clients` builds."""

import base64
import contextlib
import itertools
import json
import re
import secrets
import shutil
import threading
import time

import pytest

from harness import REPO, SLACK, binary, conda_environment, poll, run
from harness.control_plane import PACKAGES, control_plane
from harness.driver import DRIVERS, Driver, Failure
from harness.kubelet import Kubelet
from harness.namespaces import isolated

CHART = REPO / "packaging/helm"
WAIT_MAX = 240 * SLACK
VALUES = [
    "image.repository=rushkv",
    "backup.url=/backup",
    "backup.claim=backups",
    "serviceMonitor.enabled=true",
    # The pods have no memory limit here.
    "env.RUSHKV__MEMORY=256MiB",
    "env.RUSHKV__CLUSTER__REPLACE_AFTER=40s",
]
# Only the name of the real definition, which belongs to the Prometheus Operator.
SERVICE_MONITORS = {
    "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
    "spec": {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}


class Writer(threading.Thread):
    """Lets one library increase a counter and put new keys, one call after another, with the default timeout."""

    def __init__(self, library, url):
        super().__init__(name=library, daemon=True)
        self.driver, self.stopping = Driver(library, url), threading.Event()
        self.keys, self.failures, self.wrong = [], [], []
        # The counter is at least `least`. Each add with an unknown outcome raises `most`.
        self.least = self.most = 0

    def run(self):
        for number in itertools.count():
            if self.stopping.wait(0.05):
                return
            try:
                self.driver.call("put", key=f"{self.name}/{number}", value=str(number), timeout=10)
                self.keys.append(number)
                self.add()
            except Failure as failure:
                self.failures.append(f"{self.name}: {failure}")

    def add(self):
        try:
            total = self.driver.call("add", key=f"{self.name}-counter", timeout=10)
        except Failure as failure:
            self.most += failure.kind == "unknown"
            raise
        if not self.least < total <= self.most + 1:
            self.wrong.append(f"{self.name}: the counter is {total} after {self.least} to {self.most}")
        self.least, self.most = total, max(total, self.most + 1)

    def verify(self):
        self.stopping.set()
        self.join()
        self.add()
        reads = [(number, self.driver.start("get", key=f"{self.name}/{number}")) for number in self.keys]
        lost = [number for number, read in reads if read.result(WAIT_MAX) != str(number)]
        assert not lost and not self.wrong, f"{self.name}: lost {lost[:10]}; {self.wrong[:10]}"
        print(
            f"{self.name}: {len(self.keys)} puts and {self.least} adds are there; {len(self.failures)} calls have failed"
        )


class Release:
    """The release kv in a restricted namespace."""

    def __init__(self, api, namespace):
        self.api, self.namespace, self.kubelet, self.writers = api, namespace, None, []
        self.url = run([CHART / "create-secrets", namespace, "kv"]).stdout.strip()
        self.kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        api.send(
            "POST",
            f"/api/v1/namespaces/{namespace}/persistentvolumeclaims",
            {"metadata": {"name": "backups"}, "spec": claim},
        )

    def kubectl(self, *words, **options):
        return run(["kubectl", "--namespace", self.namespace, *words], **options).stdout

    def helm(self, *words):
        return run(["helm", "--namespace", self.namespace, *words], timeout=WAIT_MAX)

    def upgrade(self, *values):
        self.helm("upgrade", "kv", CHART, "--reuse-values", f"--set={','.join(values)}")

    def ctl(self, number, *words, ok=(0,)):
        pod = poll(f"kv-{number} runs", lambda: self.kubelet.running(f"kv-{number}"), WAIT_MAX)
        return pod.execute("rushkvctl", *words, ok=ok, timeout=WAIT_MAX)

    def wait_until_it_says(self, number, text):
        def says():
            output = self.ctl(number, "cluster", "health", ok=None)
            return text in output.stdout + output.stderr

        poll(f"kv-{number} says {text!r}", says, WAIT_MAX, every=1)

    def wait_for_pods(self, count):
        """Wait until exactly this many pods exist, and all of them are current and ready."""

        def is_complete():
            found = self.api.get(f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/kv")
            status = found["status"]
            counts = {status.get(name, 0) for name in ("replicas", "readyReplicas", "updatedReplicas")}
            return status.get("observedGeneration") == found["metadata"]["generation"] and counts == {count}

        poll(f"{count} pods are ready", is_complete, WAIT_MAX, every=0.5)

    def wait_for_members(self, count):
        """Wait until the cluster is healthy with this many members, and all libraries write."""
        self.wait_for_pods(count)

        def is_healthy():
            members = self.ctl(0, "node", "list", "-o", "plain", ok=None).stdout.splitlines()
            return len(members) == count and self.ctl(0, "cluster", "health", ok=None).returncode == 0

        poll(f"{count} members are healthy", is_healthy, WAIT_MAX, every=1)
        before = [len(writer.keys) for writer in self.writers]
        poll(
            "all libraries write",
            lambda: all(len(it.keys) > old + 5 for it, old in zip(self.writers, before)),
            WAIT_MAX,
        )

    def cluster_ids(self):
        files = (self.kubelet.scratch / "volumes").glob("data-*/**/IDENTITY")
        return {file.read_text().splitlines()[0] for file in files}

    @contextlib.contextmanager
    def step(self, name, may_fail_calls=False):
        """A step after which there is still one cluster, and during which no node has exited."""
        before = [len(writer.failures) for writer in self.writers]
        print(name)
        try:
            yield
            pods = list(self.kubelet.pods.values())
            crashes = [(pod.name, pod.failures) for pod in pods if pod.failures and "subdomain" in pod.spec]
            assert not crashes and not self.kubelet.errors, (crashes, self.kubelet.errors)
            assert len(self.cluster_ids()) == 1, self.cluster_ids()
            failed = [call for writer, old in zip(self.writers, before) for call in writer.failures[old:]]
            assert may_fail_calls or not failed, f"{len(failed)} calls have failed: {failed[:5]}"
        except Exception:
            for pod in [pod for pod in list(self.kubelet.pods.values()) if pod.log.exists()][-8:]:
                print(f"--- {pod.name} {self.kubelet.errors[-3:]}\n{pod.log.read_text()[-2500:]}")
            raise


@pytest.fixture
def api(scratch, monkeypatch, as_root):
    for directory in (conda_environment(*PACKAGES) / "bin", binary("rushkvctl").parent):
        monkeypatch.setenv("PATH", str(directory), prepend=":")
    monkeypatch.setenv("KUBECONFIG", str(scratch / "kubeconfig"))
    monkeypatch.setenv("RESOLV_MULTI", "on")
    with isolated(), control_plane(scratch) as api:
        api.send("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", SERVICE_MONITORS)
        yield api


def test_the_objects_without_running_pods(subtests, api):
    # create-secrets prints a URL, and keeps it when it adds a user.
    run(["shellcheck", CHART / "create-secrets"])
    release = Release(api, "dry")
    urls = run([CHART / "create-secrets", "dry", "kv", "web", "app"]).stdout.split()
    assert release.url.startswith("rushkv://rushkv-token-") and urls[1] == release.url != urls[0], "other URLs"

    # helm install and helm upgrade succeed, and create no Secret.
    release.helm("install", "kv", CHART, "--no-hooks", f"--set={','.join(VALUES)}")
    assert "cluster init" in release.helm("get", "manifest", "kv").stdout
    release.helm("upgrade", "kv", CHART, "--no-hooks", "--reuse-values", "--set=replicas=5,image.tag=v2")
    with subtests.test("neither an upgrade nor a sync creates a cluster"):
        assert "cluster init" not in release.helm("get", "manifest", "kv").stdout
        assert "cluster init" not in run(["helm", "template", CHART, "--set=image.repository=rushkv"]).stdout
    assert "kind: Secret" not in release.helm("get", "manifest", "kv").stdout

    with subtests.test("each pod template passes a server dry run in a restricted namespace"):
        poll("the service account exists", lambda: api.get("/api/v1/namespaces/dry/serviceaccounts/default"), WAIT_MAX)
        owners = json.loads(release.kubectl("get", "statefulsets,jobs,deployments", "-o", "json"))["items"]
        assert {owner["kind"] for owner in owners} == {"StatefulSet", "Job", "Deployment"}
        for owner in owners:
            spec = owner["spec"]["template"]["spec"]
            spec["volumes"] += [
                {"name": it["metadata"]["name"]} for it in owner["spec"].get("volumeClaimTemplates", [])
            ]
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial"}, "spec": spec}
            release.kubectl("create", "--dry-run=server", "--filename=-", stdin=json.dumps(pod))
        del spec["securityContext"]
        release.kubectl("create", "--dry-run=server", "--filename=-", stdin=json.dumps(pod), ok=(1,))
    with subtests.test("helm uninstall keeps the volumes"):

        def claims():
            return release.kubectl("get", "persistentvolumeclaims", "-o", "name").count("data-kv-")

        poll("five claims exist", lambda: claims() == 5, WAIT_MAX)
        release.helm("uninstall", "kv")
        poll("no pod is left", lambda: not api.get("/api/v1/namespaces/dry/pods")["items"], WAIT_MAX)
        assert claims() == 5


def scrape(release, scratch):
    """Request the metrics of a pod as the ServiceMonitor says."""
    monitor = release.api.get("/apis/monitoring.coreos.com/v1/namespaces/live/servicemonitors/kv")
    [endpoint] = monitor["spec"]["endpoints"]

    def secret(it):
        return base64.b64decode(release.api.get(f"/api/v1/namespaces/live/secrets/{it['name']}")["data"][it["key"]])

    (scratch / "ca.pem").write_bytes(secret(endpoint["tlsConfig"]["ca"]["secret"]))
    token = secret(endpoint["authorization"]["credentials"]).decode()
    curl = [
        "curl",
        "-sf",
        "--noproxy",
        "*",
        "--cacert",
        scratch / "ca.pem",
        "--connect-to",
        f"::{release.kubelet.running('kv-0').address}:",
    ]
    url = f"{endpoint['scheme']}://{endpoint['tlsConfig']['serverName']}:9180/metrics"
    assert "rushkv_node_info" in run([*curl, "-H", f"Authorization: Bearer {token}", url]).stdout
    run([*curl, url], ok=(22,))


def life(release, scratch):
    """Take a release through its life."""
    kubelet = release.kubelet
    with release.step("install: three nodes, the users, backups and metrics"):
        release.helm("install", "kv", CHART, "--wait", "--wait-for-jobs", f"--set={','.join(VALUES)}")
        release.writers = [Writer(library, release.url) for library in DRIVERS]
        for writer in release.writers:
            writer.start()
        release.wait_for_members(3)
        poll("there is a backup", lambda: "verified" in release.ctl(0, "status").stdout, WAIT_MAX, every=1)
        scrape(release, scratch)
    with release.step("a rolling restart with new addresses fails no call"):
        before = {kubelet.running(f"kv-{number}").address for number in range(3)}
        release.upgrade("env.RUSHKV__TLS__NAMES=kv.example.com")
        release.wait_for_members(3)
        assert not before & {kubelet.running(f"kv-{number}").address for number in range(3)}
    with release.step("3 to 5 restarts no pod, and fails no call"):
        first = kubelet.running("kv-0")
        release.upgrade("replicas=5")
        release.wait_for_members(5)
        assert first.is_running()
    with release.step("5 to 3 without cluster leave: health names the fix", may_fail_calls=True):
        release.upgrade("replicas=3")
        poll("two pods are gone", lambda: not (kubelet.running("kv-3") or kubelet.running("kv-4")), WAIT_MAX)
        release.wait_until_it_says(0, "rushkvctl cluster leave kv-")
        release.upgrade("replicas=5")
        release.wait_for_members(5)
    with release.step("5 to 3 after cluster leave fails no call"):
        for name in ("kv-4", "kv-3"):
            release.ctl(0, "cluster", "leave", name, "--wait")
        release.upgrade("replicas=3")
        release.wait_for_members(3)
    with release.step("3 to 5 with the kept volumes: the pods wait for node rejoin, and no call fails"):
        release.upgrade("replicas=5")
        for number in (3, 4):
            release.wait_until_it_says(number, "rushkvctl node rejoin")
            assert not kubelet.running(f"kv-{number}").is_ready
            release.ctl(number, "node", "rejoin")
        release.wait_for_members(5)
    with release.step("one volume is lost: its node takes its old place automatically, and no call fails"):
        release.kubectl("delete", "persistentvolumeclaim", "data-kv-0", "--wait=false")
        release.kubectl("delete", "pod", "kv-0", timeout=WAIT_MAX)
        release.wait_until_it_says(0, "rushkvctl node replace kv-0")
        release.wait_for_members(5)
    # In the second round, the first two pods are new, and could form a cluster of their own.
    for order in ([3, 0, 4, 2, 1], [6, 5, 1, 4, 0, 2, 3]):
        with release.step(f"all down, and up in the order {order}", may_fail_calls=True):
            kubelet.held = {f"kv-{number}" for number in order}
            release.upgrade("replicas=0")
            release.wait_for_pods(0)
            release.upgrade(f"replicas={len(order)}")
            for number in order:
                kubelet.held.remove(f"kv-{number}")
                time.sleep(4)
            release.wait_for_members(len(order))
    with release.step("nothing is lost"):
        for writer in release.writers:
            writer.verify()
        release.ctl(0, "partition", "check")


def replace_token(release):
    with release.step("a token is replaced in the documented steps"):

        def status(url):
            return run([binary("rushkv-cli"), "exists", "go-counter"], env={"RUSHKV_URL": url}, ok=None).returncode

        old, release.url = release.url, run([CHART / "create-secrets", "--rotate", "live", "kv", "app"]).stdout.strip()
        for keys, is_old_valid in ((["app.token", "app.old-token"], True), (["app.token"], False)):
            users = json.dumps([{"name": "app", "allow": ["read,write *"], "tokenKeys": keys}])
            release.helm(
                "upgrade", "kv", CHART, "--reuse-values", f"--set-json=users={users}", "--wait", "--wait-for-jobs"
            )
            assert (status(release.url), status(old) == 0) == (0, is_old_valid)


def restore(release):
    def in_backup_pod(*words):
        pods = list(release.kubelet.pods.values())
        [pod] = [pod for pod in pods if pod.name.startswith("kv-backup") and pod.is_running()]
        pod.execute("rushkvctl", *words, "--secret-file=/secrets/cluster/cluster.secret", timeout=WAIT_MAX)

    def newest_backup():
        return json.loads(release.ctl(0, "status", "-o", "json").stdout)["backup_at"] or ""

    def wait_for_new_backup():
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        poll("there is a new point", lambda: newest_backup() > now, WAIT_MAX, every=1)

    with release.step("a lost cluster is restored in the documented steps, and its backups go on"):
        wait_for_new_backup()
        release.helm("uninstall", "kv")
        release.kubectl(
            "delete", "persistentvolumeclaims", "--selector=app.kubernetes.io/instance=kv", timeout=WAIT_MAX
        )
        poll("no pod is left", lambda: not release.api.get("/api/v1/namespaces/live/pods")["items"], WAIT_MAX)
        for volume in (release.kubelet.scratch / "volumes").glob("data-*"):
            shutil.rmtree(volume)
        release.helm("install", "kv", CHART, "--wait", f"--set={','.join(VALUES)},bootstrap=false,backup.restore=true")
        in_backup_pod("restore", "/backup")
        in_backup_pod("backup", "create", "/backup", "--take-over")
        release.helm(
            "upgrade", "kv", CHART, "--reuse-values", "--set=backup.restore=false", "--wait", "--wait-for-jobs"
        )
        for writer in release.writers:
            total = run([binary("rushkv-cli"), "get", f"{writer.name}-counter"], env={"RUSHKV_URL": release.url}).stdout
            assert int(total) == writer.least, (total, writer.least)
        wait_for_new_backup()


def test_running_pods(api, scratch):
    release = Release(api, "live")
    with Kubelet(api, "live", scratch) as release.kubelet:
        try:
            life(release, scratch)
            replace_token(release)
            restore(release)
        finally:
            for writer in release.writers:
                writer.stopping.set()
                writer.driver.process.kill()


def test_a_subchart_with_the_settings_of_a_platform(subtests, api, scratch):
    shutil.copytree(CHART, scratch / "app/charts/rushkv")
    dependency = {"name": "rushkv", "version": "*", "condition": "rushkv.enabled"}
    chart = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": [dependency]}
    (scratch / "app/Chart.yaml").write_text(json.dumps(chart))
    values = {
        "enabled": True,
        "image": {"repository": "rushkv", "digest": "sha256:" + "0" * 64, "pullSecrets": ["one", {"name": "two"}]},
        "backup": {"url": "s3://bucket"},
        "commonLabels": {"team": "shop"},
        "podLabels": {"tier": "data", "app.kubernetes.io/component": "ignored"},
        "podAnnotations": {"note": "text"},
        "platformAssignsIds": True,
        "extraEnv": [{"name": "HOST", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "storage": {"annotations": {"note": "text"}},
        "priorityClassName": "high",
        "serviceAccount": {"create": True, "annotations": {"role": "backups"}},
        "extraContainers": [{"name": "agent", "image": "agent"}],
        "extraVolumes": [{"name": "extra", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
        "networkPolicy": {"enabled": True, "clients": []},
    }
    (scratch / "app/values.yaml").write_text(json.dumps({"rushkv": values}))
    arguments = ["shop", scratch / "app", "--namespace=default"]

    with subtests.test("rendering is repeatable, and the condition works"):
        assert run(["helm", "template", *arguments]).stdout == run(["helm", "template", *arguments]).stdout
        assert not run(["helm", "template", *arguments, "--set=rushkv.enabled=false"]).stdout.strip()

    with subtests.test("a name that Kubernetes would reject is refused"):
        refused = run(["helm", "template", *arguments, "--set=rushkv.fullnameOverride=my.kv"], ok=(1,))
        assert "must be a DNS label" in refused.stderr

    run(["helm", "install", *arguments])
    kinds = "statefulsets,jobs,deployments,services,networkpolicies,serviceaccounts"
    objects = json.loads(run(["kubectl", "get", kinds, "--selector=team=shop", "-o", "json"]).stdout)["items"]
    assert len(objects) == 8 and all(each["metadata"]["name"].startswith("shop-rushkv") for each in objects)
    with subtests.test("all pods get the settings"):
        pods = [each["spec"]["template"] for each in objects if "template" in each.get("spec", {})]
        assert len(pods) == 4
        for pod in pods:
            assert pod["metadata"]["labels"]["tier"] == "data" and pod["metadata"]["annotations"] == {"note": "text"}
            assert (pod["spec"]["priorityClassName"], pod["spec"]["serviceAccountName"]) == ("high", "shop-rushkv")
            assert not {"runAsUser", "runAsGroup", "fsGroup"} & set(pod["spec"]["securityContext"])
    with subtests.test("an empty list of clients admits only the chart's own pods"):
        [policy] = [each for each in objects if each["kind"] == "NetworkPolicy"]
        [rule] = policy["spec"]["ingress"]
        [peer] = rule["from"]
        assert all(peer["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items() for pod in pods)


def test_zones_an_assigned_user_and_a_secret_for_one_user(api, scratch):
    release = Release(api, "zones")
    token = f"rushkv-token-{secrets.token_hex(32)}"
    release.kubectl("create", "secret", "generic", "own", f"--from-literal=web.token={token}")
    # Zones can be numbers.
    for zone in "012":
        metadata = {"name": f"host-{zone}", "labels": {"topology.kubernetes.io/zone": zone}}
        api.send("POST", "/api/v1/nodes", {"metadata": metadata})
    values = {
        "image": {"repository": "rushkv"},
        "env": {"RUSHKV__MEMORY": "256MiB"},
        "podSecurityContext": {"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000},
        "users": [{"name": "web", "allow": ["read,write *"], "secret": "own"}],
    }
    (scratch / "values.json").write_text(json.dumps(values))
    with Kubelet(api, "zones", scratch) as release.kubelet, release.step("install"):
        release.kubelet.placement = {f"kv-{number}": f"host-{number}" for number in range(3)}
        release.helm("install", "kv", CHART, "--wait", "--wait-for-jobs", f"--values={scratch / 'values.json'}")
        release.wait_for_members(3)
        nodes = json.loads(release.ctl(0, "node", "list", "-o", "json").stdout)
        assert sorted(node["zone"] for node in nodes) == ["0", "1", "2"], nodes
        url = re.sub(r"rushkv-token-\w+", token, release.url)
        run([binary("rushkv-cli"), "put", "key", "value"], env={"RUSHKV_URL": url})
