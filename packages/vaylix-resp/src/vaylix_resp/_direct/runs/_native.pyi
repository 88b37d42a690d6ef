from collections.abc import Callable

from vaylix_resp._direct.outstanding import Outstanding
from vaylix_server.wire_protocols import CodecEvent, RequestRun

RUN_COMMANDS_MAX: int

class Decoder:
    # A larger command is not taken.
    message_bytes_max: int
    version: int
    # Whether commands on hashes are taken.
    takes_hashes: bool
    # Decides by the key whether HGETALL is taken.
    is_quick_to_list: Callable[[bytes], bool]
    # Whether a complete MULTI to EXEC may become one command.
    takes_transactions: bool
    # `reroute` gets database and bytes of a transaction that the server has not admitted.
    def __init__(
        self,
        outstanding: Outstanding,
        reroute: Callable[[int, bytes], list[CodecEvent]],
        message_bytes_max: int,
    ) -> None: ...
    # Later runs are in this database.
    def select(self, database: int) -> None: ...
    # The offset behind the last run or split command.
    @property
    def end(self) -> int: ...
    # The complete frequent commands from `offset` on; None if the first is none.
    def take(self, data: bytes, offset: int) -> RequestRun | None: ...
    # The words of any short, complete command at `offset`; None leaves it to the parser.
    def split(self, data: bytes, offset: int) -> list[bytes] | None: ...
