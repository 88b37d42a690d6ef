"""Operations on prefixes and locks, which the shell and the console share.

An operation does no I/O itself: `await run(PrefixDeletion("cache/").delete(), client.execute)`.
"""

from vaylix_client._locks.holder import Holder, find_holder
from vaylix_client.tools._deletion import PrefixDeletion
from vaylix_client.tools._requests import run
from vaylix_client.tools._usage import Usage, UsageGroup

__all__ = ["Holder", "PrefixDeletion", "Usage", "UsageGroup", "find_holder", "run"]
