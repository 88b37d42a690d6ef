"""How this copy of the server was built."""

from __future__ import annotations

from typing import Final

import vaylix_protocol
import vaylix_storage
from vaylix_server.connections import session

# Whether mypyc has compiled the server's performance-critical modules into extension modules.
IS_COMPILED: Final = not str(session.__file__).endswith(".py")
# The same for all packages that a standalone server runs for a request.
ALL_IS_COMPILED: Final = IS_COMPILED and vaylix_protocol.IS_COMPILED and vaylix_storage.IS_COMPILED
