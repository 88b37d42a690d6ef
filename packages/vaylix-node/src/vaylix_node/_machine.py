"""The two kinds of state machines that a user can write."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable

_Result_co = TypeVar("_Result_co", covariant=True)


class StateMachine(Protocol[_Result_co]):
    """The object that is replicated. Its methods are called on the event loop, one at a time.

    It must be empty when its node starts: the node restores the newest snapshot, if there is one,
    and applies the commands after it. Nothing but `apply` and `restore` may change it.
    """

    def apply(self, command: bytes, /) -> _Result_co:
        """Execute a committed command. On the proposing node, `propose` returns the result.

        The change must depend only on the state and the command, not on a clock or on chance.
        An exception stops the node. To reject a command, return a value that says so.
        """

    def snapshot(self) -> bytes | Iterable[bytes]:
        """Return the whole state, as one `bytes` or as chunks of any size.

        Between two chunks other tasks run, and may read the state. Neither `apply` nor `restore`
        is called until the iterator is exhausted or closed.
        """

    def restore(self, snapshot: Any, /) -> None:  # noqa: ANN401 - whichever `snapshot` returns
        """Replace the whole state by one that the method `snapshot` has returned.

        The argument is `bytes` if that method returned `bytes`, and otherwise an iterator of its
        chunks.
        """


class PersistentStateMachine(ABC, Generic[_Result_co]):
    """The base of a state machine that keeps its state across starts, such as in a database.

    A command's *log index* is its position in the replicated log. The subclass must store it in the
    same transaction as the command's change. It need not sync to disk: at a start, the node applies
    all commands after the stored index again. The other rules are those of `StateMachine`.
    """

    @abstractmethod
    def applied_index(self) -> int:
        """Return the log index that `apply` or `restore` stored last, or 0 for an empty state.

        The node calls this once, when it starts.
        """

    @abstractmethod
    def apply(self, command: bytes, index: int, /) -> _Result_co:
        """Execute a command, and store its log index.

        A command has the same index on all nodes. Indexes rise, but need not be consecutive.
        """

    @abstractmethod
    def snapshot(self) -> bytes | Iterable[bytes]:
        """Return the whole state, as `StateMachine.snapshot` does."""

    @abstractmethod
    def restore(self, snapshot: Any, index: int, /) -> None:  # noqa: ANN401 - as above
        """Replace the state by `snapshot`, and the stored log index by `index`, in one transaction.

        `snapshot` has the form that `StateMachine.restore` describes.
        """
