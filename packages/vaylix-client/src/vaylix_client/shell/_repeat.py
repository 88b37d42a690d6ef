"""The command line with which a failed import or export can be repeated, for its remedy."""

from __future__ import annotations

import shlex
from itertools import pairwise

from vaylix_client.shell._words import typed_words
from vaylix_protocol import without_credentials
from vaylix_protocol.internal import shell_word


def repeat_with(*options: str) -> str:
    """Return the advice to run the command as it was typed, with these options and values.

    A line that may hold a secret is not shown; the advice then names only the options.
    """
    flags, words = typed_words()
    names = {each for each in options if each.startswith("--")}
    end = words.index("--") if "--" in words else len(words)
    # An option that is given again has a value; a flag is only added where it was missing.
    kept = [
        word
        for before, word in pairwise(["", *words[:end]])
        if before not in names and word.partition("=")[0] not in names
    ]
    line = " ".join(map(shell_word, ["vaylix-client", *flags, *kept, *options, *words[end:]]))
    has_password = any(flag.partition("=")[0] == "--password" for flag in flags)
    # A blank in the password of a URL would hide the `@` behind it.
    joined = " ".join("".join(word.split()) for word in (*flags, *words))
    # The pipe of `<(COMMAND)` is gone when the line is pasted.
    has_descriptor = any(word.startswith(("/dev/fd/", "/proc/self/fd/")) for word in joined.split())
    if has_password or has_descriptor or without_credentials(joined) != joined:
        return f"repeat the command with {shlex.join(options)}"
    reads_pipe = words[0].lower() == "import" and not {"-", "/dev/stdin"}.isdisjoint(words)
    return f"pipe the same input into: {line}" if reads_pipe else f"run: {line}"
