"""A client sends its token only to nodes of its cluster."""

import contextlib
import hashlib
import re
import socket
import ssl
import threading

import pytest

from harness import SLACK, WAIT_MAX, binary, poll, run


class Impostor:
    """A TLS server whose certificate is from a CA that has copied the name and the key id of the real one."""

    def __init__(self, directory, real_ca):
        self.directory = directory
        self.handshakes, self.received = 0, b""
        (directory / "real.pem").write_text(real_ca)
        self.openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", "fake.key")
        (directory / "ca.cnf").write_text(
            "basicConstraints=critical,CA:TRUE\nsubjectKeyIdentifier=" + self.key_id("real.pem")
        )
        self.openssl(
            "x509", "-in", "real.pem", "-signkey", "fake.key", "-clrext", "-extfile", "ca.cnf", "-out", "fake.pem"
        )
        self.openssl(
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-noenc",
            "-keyout",
            "node.key",
            "-subj",
            "/CN=node",
            "-CA",
            "fake.pem",
            "-CAkey",
            "fake.key",
            "-out",
            "node.pem",
            "-addext",
            "subjectAltName=IP:127.0.0.1",
            "-addext",
            "basicConstraints=CA:FALSE",
        )

    def openssl(self, *words):
        return run(["openssl", *words], cwd=self.directory).stdout

    def key_id(self, certificate):
        lines = self.openssl("x509", "-in", certificate, "-noout", "-ext", "subjectKeyIdentifier").split()
        return lines[-1] if lines and ":" in lines[-1] else "hash"

    def hash_of_fake_ca(self):
        self.openssl("pkey", "-in", "fake.key", "-pubout", "-outform", "DER", "-out", "fake.der")
        return hashlib.sha256((self.directory / "fake.der").read_bytes()).hexdigest()

    @contextlib.contextmanager
    def presenting(self, *authorities):
        """Serve with these certificates after the own one, and yield the address."""
        chain = self.directory / "chain.pem"
        chain.write_text("".join((self.directory / f"{name}.pem").read_text() for name in ("node", *authorities)))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(chain, self.directory / "node.key")
        context.set_alpn_protocols(["h2"])
        with socket.create_server(("127.0.0.1", 0)) as listener:
            threading.Thread(target=self.serve, args=(listener, context), daemon=True).start()
            try:
                yield f"127.0.0.1:{listener.getsockname()[1]}"
            finally:
                listener.shutdown(socket.SHUT_RDWR)

    def serve(self, listener, context):
        while listener.fileno() >= 0:
            with contextlib.suppress(OSError):
                connection, _ = listener.accept()
                # A client that has given up can leave its handshake unfinished, which must not block the next one.
                threading.Thread(target=self.listen_to, args=(connection, context), daemon=True).start()

    def listen_to(self, connection, context):
        connection.settimeout(WAIT_MAX)
        with contextlib.suppress(OSError), context.wrap_socket(connection, server_side=True) as secured:
            data = secured.recv(65536)
            self.received += data
        self.handshakes += 1


@pytest.mark.parametrize("chain", [["real"], ["real", "fake"], ["fake", "real"]], ids="-".join)
def test_an_impostor_with_the_certificate_of_the_real_ca_gets_nothing(shared, connect, tmp_path, chain):
    real_ca = run([binary("rushkvctl"), "secret", "ca", shared.scratch / "secret"]).stdout
    impostor = Impostor(tmp_path, real_ca)
    with impostor.presenting(*chain) as address:
        url = re.sub(r"@[^/]+/", f"@{address}/", shared.url)
        assert connect(url).outcome("put", key="k", value="", timeout=SLACK) == "unavailable"
        poll("the client has tried", lambda: impostor.handshakes, WAIT_MAX)
        assert impostor.received == b""

        if "fake" in chain:
            # Nothing but the key of the CA is wrong.
            connect(re.sub(r"ca=\w+", f"ca={impostor.hash_of_fake_ca()}", url)).start("get", key="k")
            poll("a client that trusts the impostor sends data", lambda: impostor.received, WAIT_MAX)
