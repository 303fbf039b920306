"""A real Kubernetes API server with its controllers, from conda-forge, on loopback."""

import contextlib
import json
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request

from .commands import Failed, free_port, poll, run

PACKAGES = ["kubernetes-server", "kubernetes-client", "kubernetes-helm"]
# Those for nodes are left out, because there is none.
CONTROLLERS = "statefulset,job,deployment,replicaset,disruption,garbagecollector,serviceaccount,pvc-protection"


class Api:
    """Sends requests as an administrator. An object that does not exist is None."""

    def __init__(self, url, token):
        self.url, self.token = url, token
        # The server has a certificate that it has signed itself.
        unverified = urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), unverified)

    def send(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(self.url + path, body and json.dumps(body).encode(), headers, method=method)
        try:
            with self.opener.open(request, timeout=60) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return None
            raise Failed(f"{method} {path}: {error.read().decode()}") from None

    def get(self, path):
        return self.send("GET", path)

    def delete(self, path, uid):
        """Delete an object immediately, unless another one has its name by now."""
        with contextlib.suppress(Failed):
            self.send("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})


@contextlib.contextmanager
def control_plane(scratch, etcd=None):
    """Run the API server and the controllers, and write `kubeconfig`. KUBECONFIG must name this file. Without the URLs of an
    `etcd`, this also runs one."""
    with contextlib.ExitStack() as stack:

        def start(*argv):
            log = stack.enter_context(open(scratch / f"{argv[0]}.log", "wb"))
            process = stack.enter_context(
                subprocess.Popen(argv, cwd=scratch, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            )
            stack.callback(process.kill)

        port, token = free_port(), secrets.token_hex()
        url = f"https://127.0.0.1:{port}"
        (scratch / "tokens").write_text(f"{token},admin,1,system:masters\n")
        run(["openssl", "genrsa", "-out", scratch / "accounts.key"])
        (scratch / "kubeconfig").write_text(
            json.dumps(
                {
                    "current-context": "test",
                    "clusters": [{"name": "test", "cluster": {"server": url, "insecure-skip-tls-verify": True}}],
                    "users": [{"name": "test", "user": {"token": token}}],
                    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                }
            )
        )
        if etcd is None:
            etcd = f"http://127.0.0.1:{free_port()}"
            start(
                "etcd",
                f"--listen-client-urls={etcd}",
                f"--advertise-client-urls={etcd}",
                f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
            )
        start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={port}",
            "--cert-dir=certificates",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            # This is the default from version 1.35 on.
            "--feature-gates=PodTopologyLabelsAdmission=true",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=https://localhost",
        )
        poll(
            "the API server is ready",
            lambda: run(["kubectl", "get", "--raw=/readyz"], ok=None).returncode == 0,
            120,
            every=1,
        )
        start(
            "kube-controller-manager",
            "--kubeconfig=kubeconfig",
            f"--controllers={CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
        )
        yield Api(url, token)
