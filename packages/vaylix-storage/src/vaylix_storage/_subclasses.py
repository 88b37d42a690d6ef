"""Constructing subclasses that were written before a constructor got another argument."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable


_T = TypeVar("_T")


def construct(cls: Callable[..., _T], *arguments: object, optional: object, attribute: str) -> _T:
    """Call `cls` with `arguments`, and with `optional` after them only if it requires that.

    A subclass may override `__init__` with or without the last argument of its base class. One that
    is called without gets `optional` as its `attribute` afterwards.
    """
    try:
        inspect.signature(cls).bind(*arguments)
    except TypeError:
        return cls(*arguments, optional)
    instance = cls(*arguments)
    setattr(instance, attribute, optional)
    return instance
