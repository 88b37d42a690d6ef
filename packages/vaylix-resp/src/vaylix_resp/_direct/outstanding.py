"""The requests of one connection that wait for the server, and what becomes of their replies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_resp._commands.databases import with_stored_keys
from vaylix_resp._commands.sizes import explained, payload_bytes
from vaylix_resp._direct.translation import direct, direct_transaction, value_of
from vaylix_resp._wire.parser import Parser
from vaylix_resp._wire.values import OK, QUEUED, encode
from vaylix_server.wire_protocols import NamedRequest

if TYPE_CHECKING:
    from vaylix_resp._commands._direct import Direct, Shape
    from vaylix_server import Settings
    from vaylix_server.wire_protocols import Client


# This very object stands for a CLEAR that acts only while database 0 has all keys.
CLEAR_SOLE_DATABASE: Final = vtp.Clear()


class Outstanding:
    """Gives requests their ids. The server bounds how many are unanswered."""

    def __init__(self, settings: Settings, client: Client) -> None:
        # RESP2 or RESP3. It changes only while nothing is outstanding.
        self.version = 2
        self.settings = settings
        self._client = client
        self._request_count = 0
        self._direct: dict[bytes, tuple[list[bytes], Shape]] = {}
        self._kept: vtp.Reply | None = None

    def new_id(self) -> bytes:
        """Return the number of the connection, and behind it that of a request."""
        self._request_count += 1
        return (self._client.number << 64 | self._request_count).to_bytes(16)

    def request(self, arguments: list[bytes], found: Direct) -> vtp.Request:
        """Return the request for a direct command, or for the EXEC of direct commands."""
        request_id, (command, shape) = self.new_id(), found
        self._direct[request_id] = arguments, shape
        name = arguments[0].upper().decode()
        return NamedRequest(request_id, command, vtp.NO_METADATA, payload_bytes(arguments), name)

    def own_request(self, command: vtp.Command, name: str, *, is_first: bool) -> vtp.Request:
        """Return a request whose reply is not sent, but kept for `take_reply`."""
        return NamedRequest(
            self.new_id(),
            command,
            vtp.NO_METADATA,
            0,
            name,
            is_continuation=not is_first,
            spares_databases=command is CLEAR_SOLE_DATABASE,
        )

    def take_reply(self) -> vtp.Reply:
        """Return the reply to the last `own_request`."""
        reply, self._kept = self._kept, None
        assert reply is not None
        return reply

    def send_reply(self, request_id: bytes, reply: vtp.Reply) -> bytes:
        """Return the bytes of a reply."""
        waiting = self._direct.pop(request_id, None)
        if waiting is None:
            self._kept = reply
            return b""
        return self._encode(*waiting, reply)

    def request_of(self, database: int, message: bytes) -> vtp.Request:
        """Return the request for a command that the native decoder has taken."""
        (arguments,) = commands_in(message)
        return self.request(*_translated(database, arguments))

    def send_reply_to(self, database: int, message: bytes, reply: vtp.Reply) -> bytes:
        """Return the bytes of the replies to a command or transaction of the native decoder."""
        first, *rest = commands_in(message)
        if not rest:
            arguments, (_, shape) = _translated(database, first)
            return self._encode(arguments, shape, reply)
        found = direct_transaction([with_stored_keys(database, each) for each in rest[:-1]])
        assert found is not None
        head = encode(OK, self.version) + encode(QUEUED, self.version) * (len(rest) - 1)
        return head + self._encode(rest[-1], found[1], reply)

    def _encode(self, arguments: list[bytes], shape: Shape, reply: vtp.Reply) -> bytes:
        return encode(explained(value_of(reply, shape), arguments, self.settings), self.version)


def commands_in(message: bytes) -> list[list[bytes]]:
    """Parse again what the native decoder has taken: one command, or MULTI to EXEC."""
    parser = Parser(len(message))
    parser.feed(message)
    return list(iter(parser.next_command, None))


def _translated(database: int, arguments: list[bytes]) -> tuple[list[bytes], Direct]:
    """Translate a command in the database of its run; a later SELECT may be decoded by now."""
    arguments = with_stored_keys(database, arguments)
    found = direct(arguments)
    assert found is not None
    return arguments, found
