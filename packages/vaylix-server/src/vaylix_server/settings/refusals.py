"""Lets a start and `config show` run the same checks: one stops at a refusal, the other goes on."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_server.errors import ServerError, SettingsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

# Stands for a value that was refused.
REFUSED: Final = object()


class RefusedValueError(ServerError):
    """A check depends on a value that was refused, so its result would mean nothing."""


class Refusals:
    """Each `with` block is one check. With `collects`, its `ServerError` ends only that block."""

    def __init__(self, *, collects: bool) -> None:
        self.collects = collects
        # By text, since several checks may meet one fault.
        self.errors: dict[str, ServerError] = {}

    def __enter__(self) -> None:
        """Begin a check."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        """Collect the refusal of the check, or let it propagate."""
        if not (self.collects and isinstance(error, ServerError)):
            return False
        if not isinstance(error, RefusedValueError):
            self.errors.setdefault(str(error), error)
        return True

    def run(self, *checks: Callable[[], object]) -> None:
        """Call each function as a check of its own."""
        for check in checks:
            with self:
                check()

    def add(self, messages: Iterable[str]) -> None:
        """Refuse with a `SettingsError` for each message."""
        with self:
            for message in messages:
                with self:
                    raise SettingsError(message)


RAISE_FIRST: Final = Refusals(collects=False)
