"""A receiver of syslog over TCP."""

import socketserver
import threading
from contextlib import contextmanager


@contextmanager
def receive_syslog():
    """Yield the URL of a receiver, and its messages."""
    messages = []

    class Frames(socketserver.StreamRequestHandler):
        def handle(self):
            rest = self.rfile.read()
            while rest:
                size, rest = rest.split(b" ", 1)
                messages.append(rest[: int(size)])
                rest = rest[int(size) :]

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Frames) as receiver:
        receiver.daemon_threads = True
        threading.Thread(target=receiver.serve_forever, args=[0.01]).start()
        try:
            yield f"syslog+tcp://127.0.0.1:{receiver.server_address[1]}", messages
        finally:
            receiver.shutdown()
