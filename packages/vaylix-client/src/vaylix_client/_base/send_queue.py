"""How much of what was written to a socket the other side has not acknowledged yet."""

from __future__ import annotations

import sys

if sys.platform == "linux":
    import fcntl
    import termios

    from vaylix_client._base.os_errors import is_from_system

    def unacknowledged_bytes(descriptor: int) -> int:
        """Return the bytes in the kernel's send queue; 0 for a socket that is closed."""
        if descriptor < 0:
            return 0
        try:
            count = fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4))
        except OSError as error:
            if not is_from_system(error):
                raise
            return 0
        return int.from_bytes(count, sys.byteorder)

else:

    def unacknowledged_bytes(descriptor: int) -> int:
        """Return 0: what the kernel has accepted counts as delivered."""
        del descriptor
        return 0
