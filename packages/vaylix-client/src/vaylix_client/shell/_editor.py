"""The prompt: editing, completion, hints and history, by prompt_toolkit."""

from __future__ import annotations

import os
import sys
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING

from prompt_toolkit import PromptSession
from prompt_toolkit.application import get_app
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.history import InMemoryHistory
from prompt_toolkit.input.typeahead import get_typeahead, store_typeahead
from prompt_toolkit.layout.processors import AfterInput
from prompt_toolkit.lexers import Lexer
from prompt_toolkit.styles import Style

from vaylix_client._base.os_errors import describe_os_error
from vaylix_client.errors import ConfigurationError
from vaylix_client.internal.history import holds_secret
from vaylix_client.shell._history import decode_history, history_path, save_history
from vaylix_client.shell._input import (
    NOT_TEXT,
    InputInterruptedError,
    UnreadableLineError,
    is_one_line,
)
from vaylix_client.shell._own_commands import WATCH_NAMES, WATCH_OPERANDS, own_completions
from vaylix_protocol.grammar import command_phrase, completions, usage_hint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from prompt_toolkit.document import Document
    from prompt_toolkit.formatted_text import StyleAndTextTuples


_STYLE = Style.from_dict(
    {"phrase": "bold ansicyan", "hint": "ansibrightblack", "critical": "reverse bold"}
)


class KeywordCompleter(Completer):
    """Offers words of the command table, never operands."""

    def get_completions(
        self,
        document: Document,
        complete_event: CompleteEvent,  # noqa: ARG002 - the interface of the base class
    ) -> Iterable[Completion]:
        """Offer what can stand at the end of the text before the cursor."""
        typed = document.text_before_cursor
        is_topic = typed.lower().startswith("help ")
        if is_topic:
            typed = typed[5:]
        partial = "" if not typed or typed[-1].isspace() else typed.split()[-1]
        for word in sorted([*completions(typed), *own_completions(typed, is_topic=is_topic)]):
            yield Completion(word, start_position=-len(partial))


class PhraseLexer(Lexer):
    """Shows a command phrase at the start of a line in bold cyan."""

    def lex_document(self, document: Document) -> Callable[[int], StyleAndTextTuples]:
        """Colour line by line; only the first one can start with a command."""
        lines = document.lines

        def coloured(number: int) -> StyleAndTextTuples:
            line = lines[number]
            phrase = _phrase(line) if number == 0 else ""
            return [("class:phrase", phrase), ("", line[len(phrase) :])]

        return coloured


class DiscreetHistory(InMemoryHistory):
    """Never holds a line with a password."""

    def append_string(self, string: str) -> None:
        """Add a line that may be remembered."""
        if not holds_secret(string):
            super().append_string(string)


class Editor:
    """Lines typed at a prompt, with a history that is saved at a normal end.

    The prompt begins with `name`. `history_file` is for tests.
    """

    is_interactive = True
    is_given = False
    connects_late = False

    def __init__(
        self, history_file: Path | None = None, *, name: str = "vaylix", is_critical: bool = False
    ) -> None:
        self._history_file = history_file
        self._history = DiscreetHistory()
        self._pasted: deque[str] = deque()
        self._session: PromptSession[str] = PromptSession(
            [("class:critical" if is_critical else "", name), ("", "> ")],
            history=self._history,
            completer=KeywordCompleter(),
            complete_while_typing=False,
            lexer=PhraseLexer(),
            style=_STYLE,
            input_processors=[AfterInput(_hint, style="class:hint")],
        )

    def start(self) -> str | None:
        """Load the history. Return why none is kept, if that is so."""
        try:
            file = self._history_file = self._history_file or history_path(sys.platform, os.environ)
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            for line in decode_history(file.read_bytes() if file.exists() else b""):
                self._history.append_string(line)
            # Passwords that an older version kept go, and a full disk is noticed now.
            save_history(file, self._history.get_strings())
        except (ConfigurationError, OSError) as error:
            self._history_file = None
            why = describe_os_error(error) if isinstance(error, OSError) else error.message
            return f"no history is kept: {why}"
        return None

    def read_line(self) -> str | None:
        """Return the next line, `None` for Ctrl-D. Raise `InputInterruptedError` for Ctrl-C.

        Raise `UnreadableLineError` for bytes that are no text, which come as lone surrogates.
        """
        if self._pasted:
            return self._pasted.popleft()
        try:
            line = self._session.prompt()
            line.encode()
        except EOFError:
            return None
        except KeyboardInterrupt:
            raise InputInterruptedError from None
        except UnicodeEncodeError as error:
            raise UnreadableLineError(NOT_TEXT) from error
        # A pasted text is one command only if its line ends are quoted.
        self._pasted.extend([line] if is_one_line(line) else line.split("\n"))
        return self._pasted.popleft()

    def location(self, line: str) -> str:
        """See `LineInput`."""
        return f'"{line.partition(" ")[0]}"'

    def confirm(self, question: str) -> bool:
        """Ask, and take only keys that are pressed afterwards as the answer.

        Lines that were pasted or typed ahead follow a yes. Anything else drops them.
        """
        keyboard = self._session.input
        ahead = get_typeahead(keyboard)
        with keyboard.raw_mode():
            while keys := keyboard.read_keys():
                ahead += keys
        if ahead or self._pasted:
            question = f"The lines that follow run only after a yes.\n{question}"
        session: PromptSession[str] = PromptSession(input=keyboard, output=self._session.output)
        try:
            is_agreed = session.prompt(question).strip().lower() in {"y", "yes"}
        except (EOFError, KeyboardInterrupt):
            is_agreed = False
        if is_agreed:
            store_typeahead(keyboard, ahead + get_typeahead(keyboard))
        else:
            self._pasted.clear()
        return is_agreed

    def finish(self) -> None:
        """Save the history, if the disk has space for it."""
        if self._history_file is not None:
            with suppress(OSError):
                save_history(self._history_file, self._history.get_strings())


def _phrase(line: str) -> str:
    root = line.partition(" ")[0]
    return root if root.lower() in WATCH_NAMES else command_phrase(line)


def _hint() -> str:
    typed = get_app().current_buffer.text
    hint = WATCH_OPERANDS if typed.strip().lower() in WATCH_NAMES else usage_hint(typed)
    return f" {hint}" if hint and not typed.endswith(" ") else hint
