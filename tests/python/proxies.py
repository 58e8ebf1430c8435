"""An HTTP proxy and a TCP port forward, each of which connects to a single address."""

import base64
import contextlib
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
    """Accepts CONNECT requests with a password."""

    def __init__(self, workspace, destination, lifetime=3600):
        super().__init__(workspace, "127.0.0.1:0", destination, lifetime)
        self.url = f"http://{CREDENTIALS}@127.0.0.1:{self.server_address[1]}"

    def finish_request(self, client, address):
        with client.makefile() as lines:
            request = " ".join(iter(lambda: lines.readline().strip(), ""))
        if base64.b64encode(CREDENTIALS.encode()).decode() not in request:
            client.sendall(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
        elif not request.startswith(f"CONNECT {self.destination} "):
            client.sendall(b"HTTP/1.1 403 Forbidden\r\n\r\n")
        else:
            super().finish_request(client, address, b"HTTP/1.1 200 OK\r\n\r\n")
