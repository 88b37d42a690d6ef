"""The commands of the shell itself, such as `lock`: their arguments, help and completion."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

import click
import msgspec
from click.shell_completion import CompletionItem, get_completion_class

from vaylix_client._locks.lock_clock import DEFAULT_TTL_SECONDS, TTL_SECONDS_MAX, TTL_SECONDS_MIN
from vaylix_client._transfer.entries import FORMATS, KINDS
from vaylix_client.errors import InvalidCallError
from vaylix_client.flags import LocalPath
from vaylix_client.shell._words import DELETE_NAMES, refuse_flag, refuse_missing_values
from vaylix_protocol import KEY_BYTES_MAX, ErrorCode, without_credentials
from vaylix_protocol.grammar import OutputMode, completions, typed_tokens
from vaylix_protocol.times import parse_time

if TYPE_CHECKING:
    from collections.abc import Callable


T = TypeVar("T")

WATCH_NAMES: Final = ("follow", "watch")
WATCH_OPERANDS: Final = "[--prefix] <key>"
NEW_RESET: Final = "reset"
_DELETE_USAGE: Final = "del --prefix <prefix> [--yes]"
_REPORTS: Final = ("clients", "slow", "backups", "audit")
_REPORT_USAGE: Final = f"report <{'|'.join(_REPORTS)}>"
_AUDIT_USAGE: Final = "report audit [text] [option ...]"
_AUDIT_COUNT: Final = 100
_AUDIT_COUNT_MAX: Final = 100_000
_HOLDER_USAGE: Final = "holder <lock> | holder --prefix [prefix]"
_TREE_USAGE: Final = "usage [prefix]"
_LOCK_USAGE: Final = "lock <name> [option ...] -- <command> [argument ...]"
_EXPORT_USAGE: Final = "export [option ...] [file]"
_IMPORT_USAGE: Final = "import [option ...] <file | - | redis://host[:port][/database]>"
_COMPLETION_USAGE: Final = "completion <bash|zsh|fish>"
_SHELLS: Final = ("bash", "zsh", "fish")
# In or behind quotes, the word is a key.
_PREFIX_OPTION: Final = re.compile(r"[^\"']*\s--prefix(\s|=|$)")
_WITHIN_UPDATE: Final = re.compile(r"([0-9]{1,9})\+(.*)")
_GRACE_SECONDS: Final = 5
OVERVIEW: Final = f"""\
Of vaylix-client itself:
  watch {WATCH_OPERANDS}
  follow {WATCH_OPERANDS}
  {_DELETE_USAGE}
  {_REPORT_USAGE}
  {_TREE_USAGE}
  {_HOLDER_USAGE}
  {_LOCK_USAGE}
  {_EXPORT_USAGE}
  {_IMPORT_USAGE}
  {_COMPLETION_USAGE}

Some commands of Redis work too, such as keys, setex and incrby; "help redis" lists them."""
DELETE_EXPLANATION: Final = f"""\
{_DELETE_USAGE}
  Count the keys that begin with <prefix>, ask, and delete them in batches. Not atomic.
    --yes  do not ask; needed in scripts and without a terminal
  Example: del --prefix cache/"""
EXPLANATIONS: Final = {
    "watch": f"""\
watch {WATCH_OPERANDS}
  Show a key now and after each change, until Ctrl-C. Unlike follow, it may skip states.
  Not in scripts.
    --prefix         all keys that begin with <key>
    --output <mode>  as for vaylix-client; jsonl gives one line for each state
  Example: watch --prefix config/""",
    "follow": f"""\
follow {WATCH_OPERANDS}
  Show each put, delete, expire and renew of a key on a line, until Ctrl-C. Not in scripts.
  2/3 marks the second of three changes of a transaction. A RESET replaces all earlier lines, and
  a listing of the keys follows it. There is one at first, and wherever changes may be missing.
    --prefix          all keys that begin with <key>
    --output jsonl    lines of JSON, each with a cursor
    --after <cursor>  go on behind the line with this cursor
    --no-listing      list no keys after a reset
  Example: follow --prefix config/ --no-listing""",
    "report": f"""\
{_REPORT_USAGE}
  Ask all nodes of the cluster, and merge their replies. JSON output has further fields.
    clients  the connections, by their requests per second
    slow     the recent commands that took --slow-command-threshold-ms or longer
    backups  the lag and the restorable times of the continuous backup, and the dumps
    audit    the records of the audit logs, the newest first
  Example: vaylix-client --output json report clients

{_AUDIT_USAGE}
  List the records that contain the text, such as a key, a user or a command. Case matters.
  CLEAR and RESTORE, which change all keys, are listed too. Ctrl-C stops the search.
    --since <time>    such as "2d ago", "1h30m ago" or "2027-01-02 18:40" (local time)
    --key             the text is a whole key
    --of-user <name>  only requests of this user, and those that name this user
    --no-logins       leave out successful logins
    --count <number>  list at most so many records; default {_AUDIT_COUNT}
  Example: vaylix-client report audit config/mode --since "2d ago\"""",
    "usage": f"""\
{_TREE_USAGE}
  Show what takes the memory: keys and bytes as a tree by / and :, and the largest keys.
  It reads no values. Ctrl-C shows the keys so far, as a sample.
    --seconds <seconds>  stop after this time, and show a sample
  Example: usage cache/""",
    "holder": f"""\
{_HOLDER_USAGE}
  Show who holds a lock (host and process, its value, or an HTTP session), and the time left.
  A Redis lock is an ordinary key, so any other key of that name is shown, too.
    --prefix  list the locks that begin with the prefix; without one, all but Redis locks
  Example: holder jobs/nightly""",
    "lock": f"""\
{_LOCK_USAGE}
  Run a command while holding a lock, with its token in VAYLIX_LOCK_TOKEN. Not at the prompt.
  In the command, vaylix-client --fenced writes only while the lock is held.
  Without renewals, the command and its descendants are ended before the lock expires.
  The exit code is the command's, 75 if the lock was not acquired, and 76 if it was lost.
    --ttl <seconds>    how long it may run without a renewal; default {DEFAULT_TTL_SECONDS}
    --wait <seconds>   how long to wait for it; 0 tries once; default: no limit
    --value <text>     what others see in the lock, such as an address
    --grace <seconds>  from SIGTERM to SIGKILL when the command must end; default {_GRACE_SECONDS}
  Example: vaylix-client lock jobs/nightly --wait 0 -- ./job.sh""",
    "export": f"""\
{_EXPORT_USAGE}
  Write keys as JSON lines, by default to standard output. Not at the prompt.
  An export is no snapshot while others write.
    --prefix <prefix>      only the keys that begin with it; * and ? are plain characters
    --allow-stale-replica  accept a node that is not up to date with its leader
  Example: vaylix-client export --prefix config/ config.jsonl""",
    "import": f"""\
{_IMPORT_USAGE}
  Copy keys from a file, standard input, or a running Redis (strings, hashes). Not at the prompt.
  A file is JSON lines (.jsonl, and standard input), a dump or an export of etcd or Consul (.json),
  or a .env file, also as .gz. The import copies what it can, and fails if keys are left over.
    --prefix <prefix>       put this before each key
    --on-conflict <action>  for a key with another value or expiry: fail (default), skip or replace
    --types <types>         import only these, and accept other types: string, hash, or string,hash
    --dry-run               report, and write nothing
    --skip-oversized        leave out the keys that exceed a limit of the server
    --skip-ephemeral        leave out etcd's keys with a lease, and hashes with expiring fields
    --allow-stale-replica   accept a Redis replica that has no link to its primary
    --format <format>       {", ".join(FORMATS)}; default: by the file's name
    --source-password-file <path>  the password of Redis; or set VAYLIX_SOURCE_PASSWORD
  Example: vaylix-client import --dry-run redis://127.0.0.1:6379/0""",
    "completion": f"""\
{_COMPLETION_USAGE}
  Print a script that lets a shell complete flags and commands with Tab. Not at the prompt.
  Example: eval "$(vaylix-client completion bash)" in ~/.bashrc""",
}


class WatchRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `watch` and `follow`. `after` is a result of `_position`."""

    follows: bool
    key: str
    is_prefix: bool
    output: str | None
    after: tuple[int, str | None] = (0, None)
    lists: bool = True


class DeleteRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `del --prefix`."""

    prefix: str
    is_confirmed: bool


class ReportRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `report`."""

    topic: str


class AuditRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `report audit`."""

    text: str
    is_key: bool
    user: str | None
    hides_logins: bool
    since_ms: int | None
    count: int


class UsageRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `usage`."""

    prefix: bytes
    seconds: float


class HolderRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `holder`."""

    lock: bytes
    is_prefix: bool


class LockRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `lock`; times are seconds."""

    name: str
    command: Sequence[str]
    ttl: float
    wait: float | None
    value: str
    grace: float


class ExportRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `export`."""

    file: str
    prefix: bytes
    allows_stale: bool


class ImportRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `import`."""

    source: str
    prefix: bytes
    on_conflict: str
    kinds: frozenset[int] | None
    is_dry: bool
    skips_oversized: bool
    skips_ephemeral: bool
    allows_stale: bool
    format_name: str | None
    password_file: str | None


# The commands that run within a session, on a client of their own.
SessionRequest: TypeAlias = (
    WatchRequest | ReportRequest | AuditRequest | DeleteRequest | UsageRequest | HolderRequest
)


def parse_line(line: str, *, may_watch: bool) -> SessionRequest | None:
    """Return None for a command of the server. Raise `click.UsageError` and `CommandError`."""
    name = line.split(maxsplit=1)[0].lower()
    parse: Callable[[Sequence[str]], SessionRequest]
    if name in WATCH_NAMES and may_watch:
        parse = partial(_parse_watch, name)
    elif name == "report":
        parse = _parse_report
    elif name in DELETE_NAMES and _PREFIX_OPTION.match(line):
        parse = _parse_delete
    elif name == "usage":
        parse = _parse_usage
    elif name == "holder":
        parse = _parse_holder
    else:
        return None
    return parse(typed_tokens(line)[1:])


def _parse_holder(words: Sequence[str]) -> HolderRequest:
    parameters = [
        click.Argument(["lock"], type=_key_text),
        click.Option(["--prefix", "is_prefix"], is_flag=True),
    ]
    if list(words) == ["--prefix"]:
        words = [*words, ""]
    return _parse(HolderRequest, parameters, words, _HOLDER_USAGE)


def _parse_usage(words: Sequence[str]) -> UsageRequest:
    parameters = [
        click.Argument(["prefix"], type=_key_text, default=""),
        # Accepted, since the other commands on a prefix need it.
        click.Option(["--prefix", "is_prefix"], is_flag=True, expose_value=False),
        click.Option(["--seconds"], type=_seconds, default="inf"),
    ]
    return _parse(UsageRequest, parameters, words, _TREE_USAGE)


def _parse_delete(words: Sequence[str]) -> DeleteRequest:
    parameters: list[click.Parameter] = [
        click.Option(["--prefix"], multiple=True, callback=_one_prefix),
        click.Option(["--yes", "is_confirmed"], is_flag=True),
    ]
    return _parse(DeleteRequest, parameters, words, _DELETE_USAGE)


def _one_prefix(_context: click.Context, _option: click.Parameter, given: Sequence[str]) -> str:
    if len(given) != 1 or not given[0]:
        raise click.BadParameter("give one prefix that is not empty; clear deletes all keys")
    return _key_text(given[0]).decode()


def _parse_watch(name: str, words: Sequence[str]) -> WatchRequest:
    if len(words) > 1 and words[0].lower() == "prefix" and not words[1].startswith("--"):
        # As in `read prefix`.
        words = ["--prefix", *words[1:]]
    parameters = [
        click.Argument(["key"]),
        click.Option(["--prefix", "is_prefix"], is_flag=True),
        click.Option(["--output"], type=click.Choice([mode.value for mode in OutputMode])),
    ]
    if follows := name == "follow":
        parameters.append(click.Option(["--after"], type=_position, default=NEW_RESET))
        parameters.append(click.Option(["--no-listing", "lists"], flag_value=False, default=True))
    return _parse(WatchRequest, parameters, words, f"{name} {WATCH_OPERANDS}", follows=follows)


def _position(text: str) -> tuple[int, str | None]:
    """Return how many changes of an update are done, and the cursor of the update before it."""
    from vaylix_client._connection.updates import parse_cursor  # noqa: PLC0415 - slow to load

    if text in {"", NEW_RESET}:
        return 0, None
    done, cursor = match.groups() if (match := _WITHIN_UPDATE.fullmatch(text)) else (0, text)
    try:
        parse_cursor(cursor)
    except InvalidCallError:
        why = f"--after got no cursor; give the whole cursor of a line of JSON, or {NEW_RESET}"
        raise click.UsageError(ErrorCode.INVALID_OPTION.describe(why)) from None
    return int(done), cursor


def _parse_report(words: Sequence[str]) -> ReportRequest | AuditRequest:
    if words and words[0].lower() == "audit":
        return _parse_audit(words[1:])
    topic = click.Argument(["topic"], type=click.Choice(_REPORTS, case_sensitive=False))
    return _parse(ReportRequest, [topic], words, _REPORT_USAGE)


def _parse_audit(words: Sequence[str]) -> AuditRequest:
    parameters = [
        click.Argument(["text"], type=_search_text, default=""),
        click.Option(["--since", "since_ms"], type=_time_ms),
        click.Option(["--key", "is_key"], is_flag=True),
        click.Option(["--of-user", "user"], type=_search_text),
        click.Option(["--no-logins", "hides_logins"], is_flag=True),
        click.Option(["--count"], type=click.IntRange(1, _AUDIT_COUNT_MAX), default=_AUDIT_COUNT),
    ]
    return _parse(AuditRequest, parameters, words, _AUDIT_USAGE)


def parse_lock(words: Sequence[str]) -> LockRequest:
    """Parse what follows `lock`. Raise `click.UsageError`."""
    end = words.index("--") if "--" in words else len(words)
    command = words[end + 1 :]
    if not command:
        raise click.UsageError(f"lock needs -- and a command; usage: {_LOCK_USAGE}")
    parameters = [
        click.Argument(["name"]),
        click.Option(["--ttl"], type=_ttl, default=DEFAULT_TTL_SECONDS),
        click.Option(["--wait"], type=_seconds),
        click.Option(["--value"], default=""),
        click.Option(["--grace"], type=_seconds, default=_GRACE_SECONDS),
    ]
    return _parse(LockRequest, parameters, words[:end], _LOCK_USAGE, command=command)


def parse_transfer(words: Sequence[str]) -> ExportRequest | ImportRequest | None:
    """Parse `export` or `import`; return None for other commands. Raise `click.UsageError`."""
    name = words[0].lower() if words else ""
    prefix = click.Option(["--prefix"], type=_key_text, default="")
    stale = click.Option(["--allow-stale-replica", "allows_stale"], is_flag=True)
    if name == "export":
        file = click.Argument(["file"], type=LocalPath(), default="-")
        return _parse(ExportRequest, [file, prefix, stale], words[1:], _EXPORT_USAGE)
    if name != "import":
        return None
    actions = click.Choice(["fail", "skip", "replace"])
    parameters = [
        click.Argument(["source"]),
        prefix,
        click.Option(["--on-conflict"], type=actions, default="fail"),
        click.Option(["--types", "kinds"], type=_kinds),
        click.Option(["--dry-run", "is_dry"], is_flag=True),
        click.Option(["--skip-oversized", "skips_oversized"], is_flag=True),
        click.Option(["--skip-ephemeral", "skips_ephemeral"], is_flag=True),
        stale,
        click.Option(["--format", "format_name"], type=click.Choice(FORMATS)),
        click.Option(["--source-password-file", "password_file"], type=LocalPath()),
    ]
    return _parse(ImportRequest, parameters, words[1:], _IMPORT_USAGE)


def asks_for_help(words: Sequence[str]) -> bool:
    """Whether these arguments are one of these commands with `--help`."""
    return len(words) == 2 and words[0].lower() in EXPLANATIONS and words[1] in {"-h", "--help"}


def own_completions(typed: str, *, is_topic: bool) -> list[str]:
    """Return what can stand at the end of a line at the prompt, or of a topic of `help`."""
    *before, last = typed.lower().lstrip().split(" ")
    if before == ["report"]:
        return [topic for topic in _REPORTS if topic.startswith(last)]
    if before:
        options = ["--prefix"] if before in (["watch"], ["holder"]) else []
        if before[0] == "follow":
            options = ["--after", "--no-listing", "--prefix"]
        return [option for option in options if option.startswith(last)]
    return [
        name
        for name in (EXPLANATIONS if is_topic else ["holder", "report", "usage", *WATCH_NAMES])
        if name.startswith(last)
    ]


def completion_script(words: Sequence[str]) -> str:
    """Return the script for the shell that follows `completion`. Raise `click.UsageError`."""
    shell = click.Argument(["shell"], type=click.Choice(_SHELLS))
    script = _parse(get_completion_class, [shell], words, _COMPLETION_USAGE)
    assert script is not None
    command = click.get_current_context().command
    return script(command, {}, "vaylix-client", "_VAYLIX_CLIENT_COMPLETE").source()


def complete_words(ctx: click.Context, _: click.Parameter, last: str) -> list[CompletionItem]:
    """Return what the Tab key of bash, zsh or fish offers behind the flags; never a key."""
    before = [word.lower() for word in ctx.params.get("words") or ()]
    if before[:1] in (["import"], ["export"]):
        return [CompletionItem(last, type="file")]
    if before[:1] == ["help"]:
        del before[0]
    own = {"": (*EXPLANATIONS,), "completion": _SHELLS, "report": _REPORTS}.get(
        " ".join(before), ()
    )
    words = [*completions(" ".join([*before, last])), *(w for w in own if w.startswith(last))]
    return [CompletionItem(word) for word in sorted(words)]


def _key_text(text: str) -> bytes:
    try:
        return os.fsencode(text).decode().encode()
    except UnicodeError:
        raise click.BadParameter("keys are UTF-8 text") from None


def _search_text(text: str) -> str:
    if len(_key_text(text)) > KEY_BYTES_MAX:
        raise click.BadParameter(f"give at most {KEY_BYTES_MAX} bytes")
    return _key_text(text).decode()


def _time_ms(text: str) -> int:
    """Return a past time as Unix time. A time without a UTC offset is local, as in the reports."""
    now_ms = int(time.time() * 1000)
    try:
        time_ms = parse_time(text, now_ms)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if time_ms > now_ms:
        raise click.BadParameter(f"{text!r} is in the future")
    return max(0, time_ms)


def _kinds(text: str) -> frozenset[int]:
    try:
        return frozenset(KINDS[name.strip()] for name in text.lower().split(","))
    except KeyError:
        raise click.BadParameter("give string, hash, or string,hash") from None


def _seconds(text: str) -> float:
    try:
        if float(text) >= 0:
            return float(text)
    except ValueError:
        pass
    raise click.BadParameter(f"{text!r} is not a number of seconds")


def _ttl(text: str) -> float:
    if not TTL_SECONDS_MIN <= _seconds(text) <= TTL_SECONDS_MAX:
        raise click.BadParameter(f"give from {TTL_SECONDS_MIN} to {TTL_SECONDS_MAX} seconds")
    return float(text)


def _parse(
    kind: Callable[..., T],
    parameters: list[click.Parameter],
    words: Sequence[str],
    usage: str,
    **more: object,
) -> T:
    parser = click.Command(None, params=parameters, add_help_option=False)
    try:
        refuse_missing_values(parameters, words)
        return kind(**parser.make_context(None, list(words)).params, **more)
    except click.UsageError as error:
        if isinstance(error, click.NoSuchOption):
            refuse_flag(error.option_name)
        # A misplaced URL may hold a password.
        why = without_credentials(" ".join(error.format_message().split()).rstrip("."))
        raise click.UsageError(f"{why[0].lower()}{why[1:]}; usage: {usage}") from None
