"""The receiver of the audit sinks, and the blocking socket by which a server reaches it."""

from simulation.world.threads import sleep


class Receiver:
    def __init__(self):
        self.is_up = True
        self.messages = []

    def connect(self, _address, _timeout=None):
        if not self.is_up:
            raise ConnectionRefusedError
        return Connection(self)


class Connection:
    def __init__(self, receiver):
        self._receiver, self._timeout, self._is_shut_down = receiver, None, False

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        pass

    def close(self):
        pass

    def settimeout(self, seconds):
        self._timeout = seconds

    def shutdown(self, _how):
        self._is_shut_down = True

    def sendall(self, data):
        """Take messages that each begin with their length."""
        if not self._receiver.is_up:
            raise ConnectionResetError
        while data:
            length, _, data = data.partition(b" ")
            self._receiver.messages.append(data[: int(length)].rstrip(b"\n").decode())
            data = data[int(length) :]

    def recv(self, _size):
        """A receiver sends nothing, and closes when the sender has."""
        if not self._is_shut_down:
            sleep(self._timeout)
            raise TimeoutError
        return b""


receiver = Receiver()
