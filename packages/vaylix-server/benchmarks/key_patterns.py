"""Users with key patterns versus the administrator, interleaved."""

from __future__ import annotations

from _load import KEYS, compare, put_load, read_options, running, start_server, workplace
from _production import PASSWORD, add_user

from vaylix_server.testing import SocketClient


def main() -> None:
    options = read_options(__doc__)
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
