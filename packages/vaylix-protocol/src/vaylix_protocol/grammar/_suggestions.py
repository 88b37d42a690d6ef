"""What was probably meant by words that are no command."""

from __future__ import annotations

import difflib
from typing import Final

from vaylix_protocol.grammar._lexer import fold
from vaylix_protocol.grammar._redis_forms import REDIS_FORMS
from vaylix_protocol.grammar._table import COMMANDS

# Other commands of Redis and of shells, and what comes closest here.
_HABITS: Final = {
    "?": "help",
    "acl": "show users",
    "client": "show clients",
    "config": "info",
    "ls": "keys *",
    "monitor": "show audit",
    "pexpire": "getex <key> px <millis>",
    "pttl": "read <key>",
    "put": "set <key> <value>",
    "q": "quit",
    "rm": "del <key>",
    "role": "show replication",
    "slowlog": "report slow",
}
_ON_HASHES: Final = (
    "hdel hexists hget hgetall hincrby hincrbyfloat hkeys hlen hmget hmset hscan hset hsetnx "
    "hstrlen hvals type"
)
_OTHER_TYPES: Final = (
    "llen lpop lpush lrange rpop rpush sadd smembers srem xadd xread zadd zrange zrem"
)
# Their nearest spelling would mislead.
_REMARKS: Final = {
    **dict.fromkeys(
        _ON_HASHES.split(),
        '"read <key>" shows hashes and byte strings; this command needs the Redis port',
    ),
    **dict.fromkeys(_OTHER_TYPES.split(), 'values are byte strings or hashes; see "help set"'),
    "atomic": "ATOMIC is for programs: see transaction() and check() of the Python client",
    "cls": "Ctrl-L clears the screen",
    "completion": 'outside of the prompt, run "vaylix-client completion bash"',
    "export": 'outside of the prompt, run "vaylix-client export <file>"',
    "follow": 'outside of a script, run "vaylix-client follow <key>"',
    "import": 'outside of the prompt, run "vaylix-client import <source>"',
    "lock": 'outside of the prompt, run "vaylix-client lock <name> -- <command>"',
    **dict.fromkeys(
        ("subscribe", "wait", "watch"),
        '"vaylix-client watch <key>" watches a key; for compare-and-set, see "help set"',
    ),
    "select": "there is one database; separate keys by a prefix",
}
_WORD_LENGTH_MAX: Final = 32


def suggestion(line: str) -> str:
    """Return advice, such as `did you mean "get"?`, for an unknown command or topic of `help`.

    The advice is empty if `line` begins with the name of a known command, or no command is similar.
    It never quotes an operand of the line.
    """
    words = [fold(word[:_WORD_LENGTH_MAX]) for word in line.split(maxsplit=3)[:3]]
    if words[:1] == ["help"]:
        del words[0]
    if not words or words[0] in REDIS_FORMS:
        return ""
    root = words[0]
    if root == "create" and words[2:] == ["if"]:
        return '"if not exists" goes at the end of the line'
    family = [spec.keywords for spec in COMMANDS if spec.keywords[0] == root]
    if family:
        seconds = {keywords[1] for keywords in family if len(keywords) > 1}
        if len(words) == 1 or words[1] in seconds:
            return ""
        meant = [f"{root} {word}" for word in difflib.get_close_matches(words[1], seconds, n=1)]
    elif root in _REMARKS:
        return _REMARKS[root]
    elif root in _HABITS:
        meant = [_HABITS[root]]
    else:
        near = difflib.get_close_matches(
            root, {*(spec.keywords[0] for spec in COMMANDS), *REDIS_FORMS}
        )
        # Swapped letters are the likeliest mistake.
        meant = sorted(near, key=lambda word: sorted(word) != sorted(root))
    return f'did you mean "{meant[0]}"?' if meant else ""
