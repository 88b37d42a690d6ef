"""The progress bar of long commands."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from itertools import count
from typing import TYPE_CHECKING, Final

import click

from vaylix_protocol.internal import progress_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_STEPS_MIN: Final = 2048


@contextmanager
def progress_bar(
    label: str, length: int | None, *, is_hidden: bool = False, steps_min: int = _STEPS_MIN
) -> Iterator[Callable[[int], None]]:
    """Show a bar if the standard error is a terminal. Yield the function that advances it."""
    if is_hidden or sys.stderr is None or not sys.stderr.isatty():
        yield lambda _: None
        return
    # Without a length, click needs an iterable of unknown size.
    with click.progressbar(
        count(),
        length,
        label=label.ljust(9),
        show_pos=True,
        file=progress_stream(),
        update_min_steps=steps_min,
    ) as bar:
        yield bar.update
        bar.update_min_steps = 0
        bar.update(0)
        bar.finish()
        bar.render_progress()
