"""Likely causes and remedies of errors, worded once for the libraries and all commands.

A server sends the standard texts of `vaylix_protocol.ErrorCode` unchanged, since programs may
compare them. So the remedy is added here, where an error is put into words for a person.
"""

from __future__ import annotations

import re
from typing import Final

from vaylix_protocol import ErrorCode

__all__ = ["DEFAULT_LOGIN_HINT", "TLS_HINT", "login_hint", "remedy_for"]

DEFAULT_LOGIN_HINT: Final = (
    "no password was given, so the default one was tried; repeated failures lock the user out"
)
TLS_HINT: Final = "the server probably expects TLS"

_REMEDIES: Final = {
    ErrorCode.CONNECTION_SLOTS_CLOSED: "try again later, or raise --max-connections",
    ErrorCode.SERVER_IO_FAILED: "check the file on the server, its owner and the free space",
    ErrorCode.ENGINE_UNAVAILABLE: "HEALTH and the log of the server give the reason",
    ErrorCode.AUTH_REQUIRED: "log in; a new password or DROP USER ends earlier logins",
    ErrorCode.AUTH_FAILED: "check the user and the password",
    ErrorCode.RATE_LIMITED: "slow down, or raise --requests-per-second",
    ErrorCode.QUOTA_EXCEEDED: "send less, or raise --max-key-bytes, --max-value-bytes, "
    "--max-keys-per-batch or --max-transaction-queue-len",
    ErrorCode.TRANSACTION_ALREADY_ACTIVE: "end it with EXEC or DISCARD",
    ErrorCode.NO_TRANSACTION: "send MULTI first, on the same connection",
    ErrorCode.UNSUPPORTED_COMMAND: "send it outside of a transaction, and check that the server "
    "is set up for it",
    ErrorCode.PERMISSION_DENIED: "SHOW GRANTS lists what this user may do, and an administrator "
    "can GRANT PERMISSION to one of its roles",
    ErrorCode.UNKNOWN_PERMISSION: "SHOW GRANTS FOR ROLE admin lists all permissions but monitor",
    ErrorCode.USER_EXISTS: "choose another name, or change the user with ALTER USER; "
    "IF NOT EXISTS (in Python, exist_ok=True) accepts an existing user",
    ErrorCode.USER_NOT_FOUND: "SHOW USERS lists the names",
    ErrorCode.ROLE_EXISTS: "choose another name, or accept that role with IF NOT EXISTS "
    "(in Python, exist_ok=True)",
    ErrorCode.ROLE_NOT_FOUND: "SHOW ROLES lists the names, and CREATE ROLE adds one",
    ErrorCode.PROTECTED_ROLE: "create another role for other rights",
    ErrorCode.LAST_ADMIN: "grant the role admin to another user first",
    ErrorCode.BACKUP_PATH_REJECTED: "name a file inside --backup-dir",
    ErrorCode.BACKUP_VERIFICATION_FAILED: "copy the dump and its sidecar again, or take a new one",
    ErrorCode.LOCKED_OUT: "correct the password, and wait or have an administrator run UNLOCK USER",
    ErrorCode.MAINTENANCE_MODE: "wait, or end it with MAINTENANCE OFF",
    ErrorCode.TRANSACTION_EXPIRED: "repeat it more quickly, or raise --transaction-max-seconds",
    ErrorCode.ACK_TIMEOUT: "SHOW CLUSTER shows which members are missing",
    ErrorCode.ACK_UNAVAILABLE: "bring back or remove the voter that SHOW CLUSTER shows as missing",
    ErrorCode.NOT_LEADER: "put all nodes into the URL, or wait until one leads",
    ErrorCode.PROMOTION_DENIED: "connect to the follower alone, by its own address",
    ErrorCode.STORAGE_IO_FAILED: "repair the disk of the server, and restart it",
    ErrorCode.NOT_AN_INTEGER: "set the key to a decimal integer, or delete it",
    ErrorCode.NUMERIC_OVERFLOW: "a counter has 64 bits, so reset it",
    ErrorCode.UNSUPPORTED_IN_TRANSACTION: "send it outside of the transaction",
}
# By what the system or OpenSSL says; the first match counts. A connection that this side has closed
# needs no remedy.
_TRANSPORT_REMEDIES: Final = {
    "verify_failed.*(has expired|not yet valid)": "the server's certificate is not valid at this "
    "time; renew it, or correct the clock",
    "verify_failed.*is not valid for": "the server's certificate is for another host; connect by a "
    "name that it has, or issue one for this name",
    "verify_failed.*purpose": "the server's certificate is not for servers; issue one with "
    "extendedKeyUsage=serverAuth,clientAuth",
    "verify_failed": "the server's certificate is not trusted; name its CA with --tls-ca-cert, or "
    "ca_cert in the URL",
    "not connected within": "the server does not answer; check its address, its load and the "
    "network",
    "tls|ssl": "check the certificate of the client, and the log of the server",
    "no reply within": "check the network and the HEALTH of the server, or allow more time",
    "reset|abort|broken pipe|timed out|no route": "check the network, and the log of the server",
}
_BY_CODE: Final = {code.code: (code.template, remedy) for code, remedy in _REMEDIES.items()}
# What a server or this client puts around a message of the catalogue.
_LAYER: Final = re.compile(r"^(engine|transport) failure: | \(outcome unknown\)$")


def login_hint(code: str, *, is_default: bool) -> str:
    """Return `DEFAULT_LOGIN_HINT` if a login with the default password was refused, else "".

    `code` is the error code. `is_default` says that the user gave no password.
    """
    is_refused = code in {ErrorCode.AUTH_FAILED.code, ErrorCode.LOCKED_OUT.code}
    return DEFAULT_LOGIN_HINT if is_default and is_refused else ""


def remedy_for(code: str, message: str) -> str:
    """Return what to do about an error; empty if its message says that, or nothing would help.

    A message is taken to have its own remedy if it contains a semicolon, or differs from the
    standard text of its code.
    """
    message = _LAYER.sub("", message)
    if "; " in message:
        return ""
    if code == ErrorCode.TRANSPORT_IO_FAILED.code:
        known = _TRANSPORT_REMEDIES.items()
        return next((remedy for words, remedy in known if re.search(words, message.lower())), "")
    template, remedy = _BY_CODE.get(code, ("", ""))
    opening, has_fields, _ = template.partition("{")
    return remedy if (message.startswith(opening) if has_fields else message == opening) else ""
