"""A value that log entries change: effective when appended, undone when truncated."""

from __future__ import annotations

from bisect import bisect_right
from typing import Generic, TypeVar

from vaylix_replication._compiling import mypyc_attr

Value = TypeVar("Value")


@mypyc_attr(serializable=True)
class History(Generic[Value]):
    """Which value holds at which index of the log.

    Invariants: `_indexes` ascend strictly, there is at least one value, and the first one is that
    of the snapshot before the log. `latest` is the value at the end of the log, committed or not,
    and `latest_index` the entry that has set it.
    """

    __slots__ = ("_indexes", "_values", "latest", "latest_index")

    def __init__(self, base_index: int, value: Value) -> None:
        self._indexes = [base_index]
        self._values = [value]
        self.latest_index, self.latest = base_index, value

    @property
    def previous(self) -> Value:
        """The value that `latest` has replaced; `latest` itself if that is the base."""
        return self._values[-2] if len(self._values) > 1 else self.latest

    def at(self, index: int) -> Value:
        """Return the value as of `index`, which is not before the base."""
        position = bisect_right(self._indexes, index) - 1
        assert position >= 0
        return self._values[position]

    def append(self, index: int, value: Value) -> None:
        """Let `value` hold from `index` on."""
        assert index > self._indexes[-1]
        self._indexes.append(index)
        self._values.append(value)
        self.latest_index, self.latest = index, value

    def truncate_after(self, index: int) -> None:
        """Undo the changes by entries after `index`."""
        keep = bisect_right(self._indexes, index)
        assert keep >= 1
        del self._indexes[keep:], self._values[keep:]
        self.latest_index, self.latest = self._indexes[-1], self._values[-1]

    def compact(self, index: int) -> None:
        """Make the value as of `index` the base."""
        first = bisect_right(self._indexes, index) - 1
        assert first >= 0
        del self._indexes[:first], self._values[:first]

    def after(self, index: int) -> list[tuple[int, Value]]:
        """Return the changes after `index`, in order."""
        first = bisect_right(self._indexes, index)
        return list(zip(self._indexes[first:], self._values[first:], strict=True))
