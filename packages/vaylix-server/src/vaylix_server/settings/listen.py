"""The values of `--listen` and `--protocol-options`."""

from __future__ import annotations

from typing import NamedTuple

from vaylix_node.internal.system.addresses import host_of, split_address
from vaylix_server.errors import SettingsError


class Endpoint(NamedTuple):
    """A wire protocol and where it is served; the host has no brackets."""

    name: str
    host: str
    port: int

    def __str__(self) -> str:
        """Return it as `--listen` takes it."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.name}={host}:{self.port}"


def parse_endpoints(text: str | None) -> tuple[Endpoint, ...]:
    """Return the parts of `--listen`; raises `SettingsError`."""
    return () if text is None else tuple(_endpoint(part.strip()) for part in text.split(","))


def _endpoint(text: str) -> Endpoint:
    name, _, address = text.partition("=")
    is_any_port = address.endswith(":0")
    try:
        if not name or not address:
            raise ValueError("the name of a protocol or its address is missing")  # noqa: TRY301
        port = split_address(f"{address[:-1]}1" if is_any_port else address)[1]
    except ValueError as error:
        raise SettingsError(
            f"invalid value {text!r} for --listen: {error}; expected NAME=HOST:PORT, such as "
            "resp=127.0.0.1:6379. The address of VTP2 is set by --bind and --port"
        ) from None
    return Endpoint(name, host_of(address), 0 if is_any_port else port)


def parse_options(text: str | None) -> dict[str, str]:
    """Return the values of `--protocol-options` by name; raises `SettingsError`."""
    options = {}
    for part in () if text is None else text.split(","):
        name, _, value = part.strip().partition("=")
        if not name or not value:
            raise SettingsError(
                f"invalid value {part!r} for --protocol-options: expected PROTOCOL-NAME=VALUE"
            )
        options[name] = value
    return options
