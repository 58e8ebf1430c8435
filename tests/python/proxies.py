"""An HTTP proxy and a TCP port forward, each of which connects to a single address."""

import base64
import contextlib
import re
import select
import socket
import socketserver
import threading
import time

CREDENTIALS = "site:secret"


def split(address):
    host, port = address.split(":")
    return host, int(port)


class PortForward(socketserver.ThreadingTCPServer):
    """Forwards only TCP, like a firewall that blocks UDP. It drops connections after `lifetime` seconds."""

    daemon_threads = allow_reuse_address = True

    def __init__(self, workspace, address, destination, lifetime=3600):
        super().__init__(split(address), None)
        self.destination, self.lifetime, self.dropped = destination, lifetime, 0
        threading.Thread(target=self.serve_forever, daemon=True).start()
        workspace.enter_context(self)
        workspace.callback(self.shutdown)

    def finish_request(self, client, _, greeting=b""):
        with contextlib.suppress(OSError), socket.create_connection(split(self.destination)) as server:
            client.sendall(greeting)
            peers, deadline = {client: server, server: client}, time.monotonic() + self.lifetime
            while (left := deadline - time.monotonic()) > 0:
                for source in select.select(list(peers), [], [], left)[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    peers[source].sendall(data)
            self.dropped += 1


class Proxy(PortForward):
    """Accepts CONNECT requests with a password. `accounts` has the credentials of each request."""

    def __init__(self, workspace, destination, lifetime=3600, address="127.0.0.1:0"):
        self.credentials, self.response, self.accounts = CREDENTIALS, b"HTTP/1.1 200 OK\r\n\r\n", []
        super().__init__(workspace, address, destination, lifetime)
        host, port = self.server_address
        self.url = f"http://{CREDENTIALS}@{host}:{port}"

    def finish_request(self, client, address):
        with client.makefile() as lines:
            request = " ".join(iter(lambda: lines.readline().strip(), ""))
        found = re.search(r"Proxy-Authorization: Basic (\S+)", request)
        self.accounts.append(account := found and base64.b64decode(found[1]).decode())
        if account != self.credentials:
            client.sendall(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
        elif not request.startswith(f"CONNECT {self.destination} "):
            client.sendall(b"HTTP/1.1 403 Forbidden\r\n\r\n")
        else:
            super().finish_request(client, address, self.response)
