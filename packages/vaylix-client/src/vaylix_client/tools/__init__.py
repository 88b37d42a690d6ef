"""Operations on many keys, which the shell and the console share.

An operation does no I/O itself: `await run(PrefixDeletion("cache/").delete(), client.execute)`.
"""

from vaylix_client.tools._deletion import PrefixDeletion
from vaylix_client.tools._requests import run

__all__ = ["PrefixDeletion", "run"]
