from collections.abc import Sequence

from vaylix_resp._scripts.cache import ScriptCache
from vaylix_resp._scripts.messages import Outcome
from vaylix_resp._wire.values import Error
from vaylix_server.wire_protocols import EncodedClient
from vaylix_storage import Items

# Consecutive commands of one connection. All attributes are read-only.
class Calls:
    # As the client sent them.
    data: bytes
    names: list[str]
    sources: list[bytes]
    memory_bytes: int
    # Set by the batch: whether a GET is a command of the ATOMIC.
    has_read_part: bool
    # Set by the batch: the replies to the first commands, the errors among them by index, and the
    # index of each GET that has found no key.
    answered_count: int
    replies: bytes
    errors: dict[int, Error]
    misses: list[int]

class Cutter:
    # `commands_max` may follow a script, and `leading_max` precede the first.
    def __init__(
        self,
        cache: ScriptCache,
        *,
        scripts_max: int,
        commands_max: int,
        leading_max: int,
        keys_max: int,
        bytes_max: int,
        value_bytes_max: int,
    ) -> None: ...
    # None leaves the commands to the router.
    def cut(
        self, data: bytes, offset: int, database: int, version: int, client: EncodedClient
    ) -> Calls | None: ...

# The methods are called in this order.
class EncodedBatch:
    sources: list[bytes]
    # Set by `message`: whether any of its calls `has_read_part`.
    has_read_parts: bool
    # Set by `take_outcome`. The ATOMIC is empty if it would have no command.
    atomic: bytes
    has_writes: bool
    has_hashes: bool
    def __init__(self, value_bytes_max: int) -> None: ...
    # False if the scripts would then have more than `keys_max` different keys.
    def add(self, calls: Calls, keys_max: int) -> bool: ...
    # The keys of all scripts, for `EncodedClient.read`.
    def keys(self) -> bytes: ...
    # Drops and returns the calls whose keys may expire during the attempt.
    def load(self, items: bytes | Items) -> list[Calls]: ...
    # The `Batch` for the worker.
    def message(self, seconds_max: float) -> bytes: ...
    # For a call of the worker: the index of its `Calls`, and its own index there.
    def locate(self, position: int) -> tuple[int, int]: ...
    # Raises InvalidResultError. It ignores renames, and does not check the format of hashes.
    def take_outcome(self, outcome: Outcome, reply_bytes_max: int) -> None: ...
    # `results` are those of the ATOMIC.
    def encode_replies(self, replies: Sequence[object], results: Sequence[object]) -> None: ...
