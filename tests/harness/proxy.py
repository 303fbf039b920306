"""A proxy between clients and a node, which delays or loses responses, and refuses connections."""

import contextlib
import socket
import threading
import time

from .commands import free_port


class Loss:
    """One period in which responses are lost. It begins with the first response at which `begins` returns true.

    `begins` may wait for a node that restarts, and return after the period is over. With a flag of the proxy, that late
    result would lose all further responses.
    """

    def __init__(self, begins=lambda: False):
        self.begins, self.has_begun = begins, False

    def takes_response(self):
        if not self.has_begun and self.begins():
            self.has_begun = True
        return self.has_begun


class Proxy:
    """Forwards TCP connections to a port."""

    def __init__(self, target):
        self.port, self.target = free_port(), target
        self.delay, self.refuses, self.loss = 0, False, Loss()
        self.sockets = []
        self.dropped = set()
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, daemon=True).start()

    @property
    def loses_responses(self):
        return self.loss.has_begun

    def accept(self):
        while self.listener.fileno() >= 0:
            with contextlib.suppress(OSError):
                client, _ = self.listener.accept()
                self.sockets.append(client)
                if self.refuses:
                    client.close()
                    continue
                server = socket.create_connection(("127.0.0.1", self.target))
                self.sockets.append(server)
                for source, sink in ((client, server), (server, client)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self.copy, args=(source, sink, source is server), daemon=True).start()

    def copy(self, source, sink, is_response):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if source in self.dropped:
                    continue
                if is_response:
                    time.sleep(self.delay)
                    if self.loss.takes_response():
                        continue
                sink.sendall(data)
        if source not in self.dropped:
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)

    def drop_silently(self):
        """Forward nothing more on the open connections, like a firewall that has forgotten them. New ones work."""
        self.dropped.update(self.sockets)

    def disconnect(self):
        sockets, self.sockets = self.sockets, []
        for each in sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def losing_responses(self, after=lambda: True):
        """Lose all responses from the first one at which `after` returns true. Requests on open connections still arrive."""
        self.loss = Loss(after)
        try:
            yield
        finally:
            self.disconnect()
            self.loss = Loss()

    @contextlib.contextmanager
    def outage(self):
        self.refuses = True
        self.disconnect()
        try:
            yield
        finally:
            self.refuses = False

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.disconnect()
