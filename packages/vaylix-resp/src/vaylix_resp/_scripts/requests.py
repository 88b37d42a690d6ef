"""EVAL, EVALSHA, their read-only forms and SCRIPT, as steps for the service."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_resp._commands._numbers import parse_integer
from vaylix_resp._commands.sizes import too_large
from vaylix_resp._jobs.job import Fixed, Script
from vaylix_resp._scripts.batches import LOAD
from vaylix_resp._scripts.cache import SCRIPTS_MAX, digest_of
from vaylix_resp._scripts.confinement import CAN_CONFINE
from vaylix_resp._wire.values import OK, Error, error_of

if TYPE_CHECKING:
    from vaylix_resp._scripts.runner import Scripts

# The least number of arguments, with the name.
SCRIPT_COMMANDS: Final = {b"EVAL": 3, b"EVALSHA": 3, b"EVAL_RO": 3, b"EVALSHA_RO": 3, b"SCRIPT": 2}
_FLAGS: Final = {
    b"no-writes",
    b"allow-oom",
    b"allow-stale",
    b"no-cluster",
    b"allow-cross-slot-keys",
}


def script_step(scripts: Scripts, arguments: list[bytes], keys_max: int) -> Script | Fixed:
    """Return the step of one of `SCRIPT_COMMANDS`; raises `Error` for its number of arguments.

    Any other error is the step's reply, since Redis reports it only when it runs the command.
    """
    name = arguments[0].upper()
    if len(arguments) < SCRIPT_COMMANDS[name]:
        raise Error(f"ERR wrong number of arguments for '{name.lower().decode()}' command")
    if not CAN_CONFINE:
        raise Error(
            "ERR scripts are disabled, since only Linux can confine them; "
            "run the server on Linux or in a container"
        )
    if not scripts.is_enabled:
        raise Error("ERR scripts are disabled on this server; start it with --resp-scripts on")
    try:
        if name == b"SCRIPT":
            return _manage(scripts, arguments)
        return _evaluate(scripts, name.decode(), arguments, keys_max)
    except Error as error:
        return Fixed(name.decode(), error.with_traceback(None))


def _evaluate(scripts: Scripts, name: str, arguments: list[bytes], keys_max: int) -> Script:
    count = parse_integer(arguments[2])
    if count > len(arguments) - 3:
        raise Error("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise Error("ERR Number of keys can't be negative")
    if count > keys_max:
        raise error_of(too_large("keys in a command", count, keys_max, "keys-per-batch"))
    is_by_digest = name.startswith("EVALSHA")
    if is_by_digest:
        source = scripts.cache.get(arguments[1]) or scripts.cache.get(arguments[1].lower())
        if source is None:
            raise Error("NOSCRIPT No matching script. Please use EVAL.")
    else:
        source = arguments[1]
    is_read_only = (source.startswith(b"#!") and b"no-writes" in _flags(source)) or name.endswith(
        "_RO"
    )
    if not is_by_digest:
        scripts.cache.add(digest_of(source), source)
    return Script(
        name=name,
        runner=scripts,
        source=source,
        keys=arguments[3 : 3 + count],
        arguments=arguments[3 + count :],
        is_read_only=is_read_only,
    )


def _manage(scripts: Scripts, arguments: list[bytes]) -> Script | Fixed:
    match [arguments[1].upper(), *arguments[2 : SCRIPTS_MAX + 3]]:
        case [b"LOAD", source]:
            _flags(source)
            # At once, for an EVALSHA in the same transaction. It is dropped unless it compiles.
            scripts.cache.add(digest_of(source), source)
            return Script(name=LOAD, runner=scripts, source=source, keys=[], arguments=[])
        case [b"EXISTS", *digests] if digests:
            if len(digests) > SCRIPTS_MAX:
                raise Error(f"ERR SCRIPT EXISTS takes at most {SCRIPTS_MAX} digests; send less")
            found = [scripts.cache.get(digest.lower()) for digest in digests]
            return Fixed("SCRIPT", [int(source is not None) for source in found])
        case [b"FLUSH", *mode] if b" ".join(mode).upper() in (b"", b"SYNC", b"ASYNC"):
            scripts.cache.clear()
            return Fixed("SCRIPT", OK)
        case [b"KILL"]:
            raise Error("NOTBUSY No scripts in execution right now.")
    raise Error("ERR use SCRIPT LOAD script, SCRIPT EXISTS sha1..., or SCRIPT FLUSH [SYNC|ASYNC]")


def _flags(source: bytes) -> set[bytes]:
    """Return the flags of a first line such as `#!lua flags=no-writes`."""
    if not source.startswith(b"#!"):
        return set()
    line, newline, _ = source[:1024].partition(b"\n")
    engine, *options = line.split()
    flags = {flag for each in options for flag in each.removeprefix(b"flags=").split(b",") if flag}
    are_flags = all(each.startswith(b"flags=") for each in options) and flags <= _FLAGS
    if not newline or engine != b"#!lua" or not are_flags:
        raise Error("ERR Invalid script shebang; an example is #!lua flags=no-writes")
    return flags
