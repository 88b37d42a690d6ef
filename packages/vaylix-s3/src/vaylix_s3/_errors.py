"""Translates the errors of the S3 library into those of a `BackupStore`."""

from __future__ import annotations

import errno
import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from obstore.exceptions import BaseError

from vaylix_s3._variables import with_variable_hint
from vaylix_server.interfaces import PermanentStoreError

if TYPE_CHECKING:
    from collections.abc import Iterator


# The first match counts. For most failures, the library has the status only in its text.
_KINDS: Final = (
    (r": (RequestTimeout|IncompleteBody|BadDigest)\b", OSError),
    (r": Connection refused\b", ConnectionRefusedError),
    (r"status code: 40[13] |: (ExpiredToken|InvalidToken)\b", PermissionError),
    (
        r"status code: (301|400|405|501) |: (NoSuchBucket|InvalidCert)|Received redirect",
        PermanentStoreError,
    ),
)
# A bucket without space or quota. Each product has its own code, under several statuses.
_FULL: Final = re.compile(r"status code: 507 |: \w*(QuotaExceeded|StorageFull)\b")


@contextmanager
def as_os_errors() -> Iterator[None]:
    """Raise each failure as the kind of `OSError` that says whether a retry can help."""
    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        text = describe(error)
        other = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
        kind = next((kind for pattern, kind in _KINDS if re.search(pattern, text)), other)
        if ": InvalidCertificate" in text:
            text += "; for a private CA, AWS_CA_BUNDLE must name a readable PEM file"
            text += " with a line break behind each -----END CERTIFICATE-----"
        raise _with_errno(kind(with_variable_hint(f"S3: {text}"))) from None
    except BaseException as error:
        # The library panics at an invalid header or URL. These classes cannot be imported.
        if type(error).__name__ not in ("PanicException", "RustPanic"):
            raise
        text = f"S3: the library failed with the given AWS_* variables: {describe(error)}"
        raise PermanentStoreError(with_variable_hint(text)) from None


def _with_errno(error: OSError) -> OSError:
    if _FULL.search(str(error)):
        error.errno = errno.ENOSPC
    return error


def may_concern_checksum(error: OSError) -> bool:
    """Return whether a store may refuse an upload because it has a checksum, or has none."""
    # A store that leaves unknown headers out of the signature calculates another one.
    return isinstance(error, PermanentStoreError) or ": SignatureDoesNotMatch" in str(error)


def describe(error: BaseException) -> str:
    """Return one line without the body of the response, which may repeat credentials."""
    text, _, details = str(error).partition("\n\nDebug source:")
    summary = " ".join(text.partition("<")[0].split()).rstrip(": ")
    # The summary of a network error lacks its cause.
    causes = re.findall(r"<(?:Code|Message)>([^<]*)<", text)
    causes = causes or re.findall(
        r'(?:message: "|\b(?=TimedOut|InvalidCertificate))([\w ]+)', details
    )
    return ": ".join([summary, *dict.fromkeys(causes)])
