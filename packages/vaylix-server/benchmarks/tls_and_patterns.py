"""TLS versus plaintext, and users with key patterns versus the administrator, interleaved."""

from __future__ import annotations

import tempfile
from pathlib import Path

import trustme
from _load import KEYS, Target, build_load_generator, compare, put_load, read_options, start_server

import vaylix_protocol as vtp
from vaylix_server.testing import SocketClient

SHAPES = ((50, 1), (50, 16))


def add_user(server: Target, pattern: str) -> Target:
    """Return the server for a new user, who may read and write the keys of a pattern."""
    name, password = pattern, "correct horse 1"
    grants = [vtp.GrantPermission(what, pattern, name) for what in ("read", "write")]
    made = (vtp.CreateUser(name, password), vtp.CreateRole(name), vtp.GrantRole(name, name))
    with SocketClient((server.host, int(server.port))) as admin:
        admin.login(server.user, server.password)
        assert admin.ask_all([*made, *grants]) == [vtp.Ok()] * 5
    return server._replace(user=name, password=password)


def main() -> None:
    options = read_options(__doc__)
    # Not below /tmp, which may be memory: syncs must meet a real disk.
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        directory = Path(name)
        binary = build_load_generator(directory)
        issued = trustme.CA().issue_cert("127.0.0.1")
        issued.private_key_and_cert_chain_pem.write_to_path(directory / "server.pem")
        files = [f"--{kind}={directory / 'server.pem'}" for kind in ("tls-cert", "tls-key")]
        in_clear, plain = start_server(directory / "plain")
        encrypted, secure = start_server(directory / "secure", "--ssl", *files)
        targets = {"TLS": secure._replace(protocol="vtp2s"), "clear": plain}
        try:
            for target in targets.values():
                put_load(binary, target, (8, 16), "fill", keys=KEYS, seconds=0)
            compare(binary, targets, SHAPES, options)
            for pattern in ("*", "bench:*"):
                users = {pattern: add_user(plain, pattern), "administrator": plain}
                compare(binary, users, SHAPES[1:], options)
        finally:
            for process in (in_clear, encrypted):
                process.terminate()
                process.wait()


if __name__ == "__main__":
    main()
