"""The release before this one, which limits rolling upgrades and rollbacks."""

from __future__ import annotations

from typing import Final

# The first two numbers of its version. A node refuses a peer of an older release.
OLDEST_PEER: Final = (0, 19)
# Its state machine version. A leader activates this one before it accepts a write, so older
# versions are only replayed.
OLDEST_VERSION: Final = 10
