"""Users with key patterns versus the administrator, interleaved.

With --quotas: eight memory quotas versus none, and a neighbour that is full versus an empty one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from _load import KEYS, compare, put_load, read_options, running, start_server, workplace
from _production import PASSWORD, add_user

import vaylix_protocol as vtp
from vaylix_server.testing import SocketClient

if TYPE_CHECKING:
    from argparse import Namespace

SHAPES = ((50, 1), (50, 16))
# The keys of the load belong to the quota that is tried last.
QUOTAS = ",".join(f"cache{number}/*=64KiB" for number in range(7)) + ",bench:*=1GiB"


def compare_quotas(options: Namespace) -> None:
    """Print the cost of counting, and that of a full prefix beside the keys of the load."""
    with (
        workplace() as (directory, binary),
        running(start_server(directory / "none")) as none,
        running(start_server(directory / "empty", f"--memory-quotas={QUOTAS}")) as empty,
        running(start_server(directory / "full", f"--memory-quotas={QUOTAS}")) as full,
    ):
        with SocketClient((full.host, int(full.port))) as admin:
            admin.login(full.user, full.password)
            fill = vtp.Set(b"cache0/page", b"x" * 65536)
            assert admin.ask(fill) == vtp.Ok()
            assert isinstance(admin.ask(fill), vtp.ErrorReply)
        for target in (none, empty, full):
            put_load(binary, target, (8, 16), "fill", keys=KEYS, seconds=0)
        compare(binary, {"8 quotas": empty, "none": none}, SHAPES, options, ("set",))
        compare(binary, {"beside full": full, "beside empty": empty}, SHAPES, options, ("set",))


def main() -> None:
    options = read_options(__doc__, quotas="measure memory quotas instead")
    if options.quotas:
        compare_quotas(options)
        return
    with workplace() as (directory, binary), running(start_server(directory)) as server:
        put_load(binary, server, (8, 16), "fill", keys=KEYS, seconds=0)
        for pattern in ("*", "bench:*"):
            with SocketClient((server.host, int(server.port))) as admin:
                admin.login(server.user, server.password)
                add_user(admin, pattern, pattern)
            user = server._replace(user=pattern, password=PASSWORD)
            compare(binary, {pattern: user, "administrator": server}, ((50, 16),), options)


if __name__ == "__main__":
    main()
