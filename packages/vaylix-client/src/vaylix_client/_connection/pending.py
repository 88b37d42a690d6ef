"""The result of a call that was queued in a *batch*: a pipeline or a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, TypeVar

if TYPE_CHECKING:
    from vaylix_client._call import Call
    from vaylix_client.errors import ClientError
    from vaylix_protocol import Reply


T_co = TypeVar("T_co", covariant=True)


class Pending(Generic[T_co]):
    """A placeholder for the result of a call, filled once its pipeline or transaction has run."""

    __slots__ = ("_outcome", "call")

    def __init__(self, call: Call[T_co]) -> None:
        self.call = call
        self._outcome: Reply | ClientError | None = None

    def result(self) -> T_co:
        """Return the result, or raise the error of this call.

        Raise `RuntimeError` while the batch has not run, or if it was dropped unsent or was
        interrupted. An interrupted batch may have been executed.
        """
        if self._outcome is None:
            raise RuntimeError("the batch of this call has not run to its end")
        return self.call.result(self._outcome)

    @property
    def is_settled(self) -> bool:
        """Whether the call has its result or its error."""
        return self._outcome is not None

    def settle(self, outcome: Reply | ClientError) -> None:
        """Store the call's reply or error. Its pipeline or transaction calls this, once."""
        assert self._outcome is None, "settled twice"
        self._outcome = outcome
