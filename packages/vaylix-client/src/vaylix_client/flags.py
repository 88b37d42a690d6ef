"""The flags that `vaylix-client` shares with other commands, such as `vaylix-tui`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

import click

from vaylix_protocol.paths import path_refusal

if TYPE_CHECKING:
    from os import PathLike
    from pathlib import Path

__all__ = ["LocalPath", "tls_flags"]

_Function = TypeVar("_Function", bound=Callable[..., object])


class LocalPath(click.Path):
    """The type of an option that names a local file or directory. A URL is a usage error."""

    def __init__(self, path_type: type[str | Path] = str) -> None:
        # The code that opens a file reports its errors.
        super().__init__(readable=False, path_type=path_type)

    def convert(
        self, value: str | PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> str | bytes | PathLike[str]:
        """Return the path as `path_type`."""
        if (refusal := path_refusal(str(value), "it")) is not None:
            self.fail(refusal, param, ctx)
        return super().convert(value, param, ctx)


_PEM: Final = LocalPath()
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
