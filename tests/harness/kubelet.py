"""Runs the pods of a real Kubernetes API server as processes, because the test machines have no container engine.

The real controllers decide which pods exist. This module stands in for the scheduler, the kubelet, DNS and the storage. Each pod gets
its own network namespace, address and host name, and a root directory with the programs under test. Its command, variables, user,
volumes, probes and hooks come from its specification. Resource limits and seccomp are not applied.

The caller must be in a network namespace and a mount namespace of its own.
"""

import base64
import contextlib
import itertools
import os
import re
import shutil
import subprocess
import threading
import time
import urllib.request

from .commands import REPO, run
from .programs import binary

SUBNET = "10.77.0"
# The hosts file always has this size, so that one write replaces it.
HOSTS_BYTES = 4096
# Numbers for the ports of the bridge.
PORTS = itertools.count()
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def image_variables():
    """Return the variables that the Dockerfile sets."""
    line = re.search(r"^ENV (.*)", (REPO / "Dockerfile").read_text(encoding="utf-8"), re.MULTILINE)[1]
    return {"PATH": "/usr/local/bin:/usr/bin:/bin", **dict(word.split("=") for word in line.split())}


class Kubelet:
    """A context manager that runs all pods of a namespace. `api` has the methods `get`, `send` and `delete`."""

    def __init__(self, api, namespace, scratch):
        self.api, self.namespace, self.scratch = api, namespace, scratch
        self.base = f"/api/v1/namespaces/{namespace}"
        self.hosts = scratch / "hosts"
        self.addresses = (f"{SUBNET}.{number}" for number in itertools.count(2))
        # The pods by their ids, including those that have ended.
        self.pods = {}
        # The names of pods that must not start yet.
        self.held = set()
        # The hosts of pods, by the names of the pods. Others run on a host without a zone.
        self.placement = {}
        # What has gone wrong in this module.
        self.errors = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self._follow)

    def __enter__(self):
        (self.scratch / "bin").mkdir()
        for name in ("rushkv", "rushkvctl", "rushkv-cli"):
            shutil.copy(binary(name), self.scratch / "bin")
        run(["ip", "link", "add", "pods", "type", "bridge"])
        run(["ip", "address", "add", f"{SUBNET}.1/24", "dev", "pods"])
        run(["ip", "link", "set", "pods", "address", "02:00:00:00:00:01", "up"])
        self.hosts.write_text("127.0.0.1 localhost\n")
        self.hosts.chmod(0o644)
        (self.scratch / "nsswitch.conf").write_text("hosts: files\n")
        for name in ("hosts", "nsswitch.conf"):
            run(["mount", "--bind", self.scratch / name, f"/etc/{name}"])
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.thread.join()
        for pod in self.pods.values():
            pod.join()

    def running(self, name):
        """Return the pod with this name if its process runs."""
        return next((pod for pod in list(self.pods.values()) if pod.name == name and pod.is_running()), None)

    def volume(self, claim):
        """Return the directory of a claim, or None while the claim is missing or being deleted."""
        found = self.api.get(f"{self.base}/persistentvolumeclaims/{claim}")
        if found is None or "deletionTimestamp" in found["metadata"]:
            return None
        path = self.scratch / "volumes" / f"{claim}-{found['metadata']['uid']}"
        (path / "lost+found").mkdir(parents=True, exist_ok=True)
        return path

    def _follow(self):
        while not self.stopping.wait(0.3):
            try:
                listed = {item["metadata"]["uid"]: item for item in self.api.get(f"{self.base}/pods")["items"]}
                for uid, item in listed.items():
                    if uid not in self.pods and self._may_start(item):
                        self.pods[uid] = Pod(self, item)
                        self.pods[uid].start()
                for uid, pod in self.pods.items():
                    if uid not in listed or "deletionTimestamp" in listed[uid]["metadata"]:
                        pod.deleted.set()
                self._publish_names()
            except Exception as error:  # the test reports it
                self.errors.append(repr(error))

    def _may_start(self, item):
        claims = [
            it["persistentVolumeClaim"]["claimName"] for it in item["spec"]["volumes"] if "persistentVolumeClaim" in it
        ]
        return item["metadata"]["name"] not in self.held and all(map(self.volume, claims))

    def _publish_names(self):
        """Give each Service the addresses of its pods. A cluster IP would lead to the same ones."""
        lines = ["127.0.0.1 localhost"]
        for service in self.api.get(f"{self.base}/services")["items"]:
            spec, name = service["spec"], service["metadata"]["name"]
            for pod in self.pods.values():
                is_selected = spec["selector"].items() <= pod.item["metadata"]["labels"].items()
                if is_selected and pod.is_running() and (pod.is_ready or spec.get("publishNotReadyAddresses")):
                    lines.append(f"{pod.address} {name}.{self.namespace}.svc")
                    if pod.spec.get("subdomain") == name:
                        lines.append(f"{pod.address} {pod.spec['hostname']}.{name}.{self.namespace}.svc")
        with open(self.hosts, "r+b", buffering=0) as hosts:
            hosts.write("\n".join(lines).encode().ljust(HOSTS_BYTES, b"\n"))


class Pod(threading.Thread):
    """One pod with one container, from its start until it is deleted."""

    def __init__(self, kubelet, item):
        super().__init__(name=item["metadata"]["name"])
        self.kubelet, self.api, self.item, self.spec = kubelet, kubelet.api, item, item["spec"]
        [self.container] = self.spec["containers"]
        self.url = f"{kubelet.base}/pods/{self.name}"
        self.address = next(kubelet.addresses)
        self.root = kubelet.scratch / "pods" / item["metadata"]["uid"]
        self.log = self.root.with_suffix(".log")
        self.deleted = threading.Event()
        self.process, self.variables, self.is_ready = None, {}, False
        # Why the container had to be restarted or killed.
        self.failures = []

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def execute(self, *command, **options):
        """Run a command in the container, like `kubectl exec`."""
        user = self.spec["securityContext"]
        enter = ["nsenter", f"--target={self.process.pid}", "--net", "--mount", "--uts", "--root", "--wd"]
        enter += [
            "setpriv",
            f"--reuid={user['runAsUser']}",
            f"--regid={user['runAsGroup']}",
            f"--groups={user['fsGroup']}",
        ]
        return run(
            [*enter, "env", "-i", *(f"{name}={value}" for name, value in self.variables.items()), *command], **options
        )

    def run(self):
        try:
            target = {"kind": "Node", "name": self.kubelet.placement.get(self.name, "test")}
            self.api.send("POST", f"{self.url}/binding", {"metadata": {"name": self.name}, "target": target})
            # The binding adds labels.
            self.item = self.api.get(self.url) or self.item
            self._supervise()
            while not self.deleted.wait(0.2) and not self.kubelet.stopping.is_set():
                pass
            self.api.delete(self.url, self.item["metadata"]["uid"])
        except Exception as error:  # the test reports it
            self.kubelet.errors.append(f"{self.name}: {error!r}")
        finally:
            if self.is_running():
                self.process.kill()
                self.process.wait()

    def _supervise(self):
        while not (self.deleted.is_set() or self.kubelet.stopping.is_set()):
            self._start()
            self._probe()
            if self.is_running():
                if self.deleted.is_set():
                    self._stop()
                    self._report("Succeeded")
                return
            if self.spec["restartPolicy"] == "Never":
                self._report("Failed" if self.process.returncode else "Succeeded")
                return
            self.failures.append(f"exit code {self.process.returncode}")
            self._report("Running")
            self.deleted.wait(3)

    def _report(self, phase, is_ready=False):
        self.is_ready = is_ready
        conditions = [{"type": "Ready", "status": str(is_ready)}]
        self.api.send("PATCH", f"{self.url}/status", {"status": {"phase": phase, "conditions": conditions}})

    def _data(self, kind, name):
        data = self.api.get(f"{self.kubelet.base}/{kind}/{name}")["data"]
        return {key: base64.b64decode(value).decode() if kind == "secrets" else value for key, value in data.items()}

    def _variables(self):
        variables = image_variables()
        for source in self.container.get("envFrom", []):
            [(kind, reference)] = source.items()
            variables |= self._data({"configMapRef": "configmaps", "secretRef": "secrets"}[kind], reference["name"])
        for variable in self.container.get("env", []):
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    value = self.name
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = self.item["metadata"]["labels"].get(
                        re.fullmatch(r"metadata\.labels\['(.*)'\]", path)[1], ""
                    )
                case {"valueFrom": {"secretKeyRef": reference}}:
                    value = self._data("secrets", reference["name"])[reference["key"]]
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], variable["value"])
            variables[variable["name"]] = value
        return variables

    def _mounts(self):
        """Fill the root directory, and return the directories and files to mount in it."""
        shutil.rmtree(self.root, ignore_errors=True)
        for name in ("etc", "usr", "dev", "proc"):
            (self.root / name).mkdir(parents=True)
        for name in ("bin", "lib", "lib64"):
            (self.root / name).symlink_to(f"usr/{name}")
        for name, text in {"hosts": "", "nsswitch.conf": "hosts: files\n", "host.conf": "multi on\n"}.items():
            (self.root / "etc" / name).write_text(text)
        mounts = [(path, path) for path in ("/usr", "/dev", "/proc", "/etc/hosts")]
        mounts.append((self.kubelet.scratch / "bin", "/usr/local/bin"))
        group = self.spec["securityContext"]["fsGroup"]
        for mount in self.container["volumeMounts"]:
            volume = next(it for it in self.spec["volumes"] if it["name"] == mount["name"])
            target = self.root / mount["mountPath"].lstrip("/")
            target.mkdir(parents=True)
            if "persistentVolumeClaim" in volume:
                path = self.kubelet.volume(volume["persistentVolumeClaim"]["claimName"])
                os.chown(path, 0, group)
                path.chmod(0o2775)
                mounts.append((path, mount["mountPath"]))
                continue
            kind, source = ("secrets", volume["secret"]) if "secret" in volume else ("configmaps", volume["configMap"])
            for key, text in self._data(kind, source.get("secretName") or source["name"]).items():
                (target / key).write_text(text)
                os.chown(target / key, 0, group)
                (target / key).chmod(source["defaultMode"])
        return mounts

    def _start(self):
        self.variables = self._variables()
        steps = [f"hostname {self.spec.get('hostname', self.name)}", f"mount --bind {self.root} {self.root}"]
        steps += [f"mount --rbind {source} {self.root}{target}" for source, target in self._mounts()]
        if self.container["securityContext"]["readOnlyRootFilesystem"]:
            steps.append(f"mount -o remount,bind,ro {self.root}")
        # The port ends with the namespace. Its other end goes to the namespace of the test.
        port = f"pod{next(PORTS)}"
        steps += [f"ip link add eth0 type veth peer name {port} netns {os.getpid()}", "ip link set lo up"]
        steps += [f"ip address add {self.address}/24 dev eth0", "ip link set eth0 up"]
        steps.append(f"nsenter --target={os.getpid()} --net ip link set {port} master pods up")
        user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        groups = self.spec["securityContext"]["fsGroup"]
        steps.append(f'exec chroot --groups={groups} --userspec={user} {self.root} env -i "$@"')
        command = [*(f"{name}={value}" for name, value in self.variables.items()), *self.container["command"]]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                ["unshare", "--net", "--mount", "--uts", "sh", "-ec", "\n".join(steps), "sh", *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._report("Running", is_ready="readinessProbe" not in self.container)

    def _probe(self):
        """Run the probes until the container exits or has to stop."""
        kinds = [kind for kind in ("livenessProbe", "readinessProbe") if kind in self.container]
        active = ["startupProbe"] if "startupProbe" in self.container else kinds
        due, failed = {}, dict.fromkeys([*active, *kinds], 0)
        while self.is_running() and not self.deleted.wait(0.1) and not self.kubelet.stopping.is_set():
            for kind in [kind for kind in active if due.get(kind, 0) <= time.monotonic()]:
                probe = self.container[kind]
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failed[kind] = 0 if self._passes(probe) else failed[kind] + 1
                has_failed = failed[kind] >= probe["failureThreshold"]
                if kind == "readinessProbe":
                    if has_failed if self.is_ready else failed[kind] == 0:
                        self._report("Running", not self.is_ready)
                elif has_failed:
                    self.process.kill()
                    self.process.wait()
                elif failed[kind] == 0:
                    active = kinds

    def _passes(self, probe):
        port = next(it["containerPort"] for it in self.container["ports"] if it["name"] == probe["httpGet"]["port"])
        with contextlib.suppress(OSError):
            DIRECT.open(
                f"http://{self.address}:{port}{probe['httpGet']['path']}", timeout=probe["timeoutSeconds"]
            ).close()
            return True
        return False

    def _stop(self):
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        self.is_ready = False
        if hook := self.container.get("lifecycle", {}).get("preStop"):
            self.execute(*hook["exec"]["command"], ok=None, timeout=deadline - time.monotonic())
        self.process.terminate()
        if code := self.process.wait(deadline - time.monotonic()):
            self.failures.append(f"exit code {code} after SIGTERM")
