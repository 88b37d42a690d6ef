"""An error as people read it does not repeat its name, and loses nothing else."""

from __future__ import annotations

import pytest

from vaylix_protocol import ErrorCode
from vaylix_protocol.error_text import describe_error


@pytest.mark.parametrize(
    ("code", "message", "shown"),
    [
        (ErrorCode.SERVER_IO_FAILED, "filesystem I/O failed: a.json: gone", ": a.json: gone"),
        (ErrorCode.STORAGE_IO_FAILED, "engine failure: filesystem I/O failed: full", ": full"),
        (ErrorCode.TRANSPORT_IO_FAILED, "transport failure: i/o error: reset", ": reset"),
        (ErrorCode.USER_NOT_FOUND, "user not found: bob", ": bob"),
        (ErrorCode.PERMISSION_DENIED, "permission denied", ""),
        (ErrorCode.LAST_ADMIN, "cannot remove the last admin user", None),
        (ErrorCode.NUMERIC_OVERFLOW, "numeric overflow for key 'a: b'", None),
        (ErrorCode.QUOTA_EXCEEDED, "quota exceeded here: remove keys", None),
    ],
)
def test_only_the_words_of_the_catalogue_that_restate_the_name_are_left_out(
    code: ErrorCode, message: str, shown: str | None
) -> None:
    tail = f": {message}" if shown is None else shown
    assert describe_error(code.code, code.title, message) == f"[{code.code}] {code.title}{tail}"


def test_a_code_of_a_later_server_is_shown_as_it_came() -> None:
    assert describe_error("SRV-999", "New", "new: why") == "[SRV-999] New: new: why"
