"""The commands of the shell that `vaylix_client.tools` answers."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from vaylix_client.shell._progress import progress_bar
from vaylix_client.shell._screen import complain
from vaylix_client.tools import PrefixDeletion
from vaylix_protocol import CountReply

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._connection.steps import Steps
    from vaylix_client.blocking import Client
    from vaylix_client.shell._screen import Screen

T = TypeVar("T")


def delete_prefix(
    client: Client, prefix: str, screen: Screen, confirm: Callable[[int], bool]
) -> None:
    """Count the keys, and delete them if `confirm` accepts their number."""
    deletion = PrefixDeletion(prefix)
    with progress_bar("Counting", None) as advance:
        _run(client, deletion.count(advance))
    if deletion.counted:
        if not confirm(deletion.counted):
            return
        try:
            with progress_bar("Deleting", deletion.counted) as advance:
                _run(client, deletion.delete(advance))
        except BaseException:
            done = f"{deletion.deleted:,} of {deletion.counted:,}"
            complain(f"Stopped after deleting at least {done} keys.")
            raise
    elif "*" in prefix:
        screen.hint("in a prefix, * is a plain character")
    screen.show(CountReply(deletion.deleted))


def _run(client: Client, operation: Steps[T]) -> T:
    return client._run(operation)  # noqa: SLF001 - the same package
