"""The flags that `vaylix-client` shares with other commands, such as `vaylix-tui`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

import click

__all__ = ["tls_flags"]

_Function = TypeVar("_Function", bound=Callable[..., object])

# For Tab completion; the code that opens a file reports its errors.
_PEM: Final = click.Path(readable=False)
_TLS_FLAGS: Final = (
    click.option(
        "--ssl",
        is_flag=False,
        flag_value="true",
        default="false",
        metavar="[true|false]",
        help="TLS.",
    ),
    click.option(
        "--tls-ca-cert", type=_PEM, metavar="PEM", help="CA bundle, instead of the system's."
    ),
    click.option(
        "--tls-client-cert", type=_PEM, metavar="PEM", help="For mutual TLS, with its key."
    ),
    click.option(
        "--tls-client-key", type=_PEM, metavar="PEM", help="For mutual TLS, with its certificate."
    ),
)


def tls_flags(function: _Function) -> _Function:
    """Add the options `ssl`, `tls_ca_cert`, `tls_client_cert` and `tls_client_key` to a command.

    The value of `--ssl` is optional. So click takes a positional argument after a bare `--ssl` as
    its value. The command must treat any value but "true" or "false" as such an argument.
    """
    for option in reversed(_TLS_FLAGS):
        function = option(function)
    return function
