"""The kinds of values that a setting can have, and how each is read from text."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

__all__ = ["U16", "U32", "U64", "Choice", "Kind", "Number", "PathText", "Switch", "Text", "setting"]

U16 = 2**16 - 1
U32 = 2**32 - 1
U64 = 2**64 - 1


@dataclass(frozen=True, slots=True)
class Text:
    """Text of at least `minimum` characters, used as it is."""

    minimum: int = 0

    def parse(self, text: str) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        if len(text) < self.minimum:
            raise ValueError("expected a non-empty string")
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ValueError("expected UTF-8") from None
        return text


@dataclass(frozen=True, slots=True)
class PathText:
    """A path, relative to the working directory of the server."""

    def parse(self, text: str) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        if not text:
            raise ValueError("expected a path")
        return Path(text)


@dataclass(frozen=True, slots=True)
class Number:
    """A whole number between two bounds, both included."""

    minimum: int
    maximum: int

    def parse(self, text: str) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        expected = f"expected a whole number from {self.minimum} to {self.maximum}"
        # int() alone would take spaces, underscores and digits of other scripts.
        if not (text.isascii() and text.isdigit()) or len(text) > len(str(U64)):
            raise ValueError(expected)
        value = int(text)
        if not self.minimum <= value <= self.maximum:
            raise ValueError(expected)
        return value


@dataclass(frozen=True, slots=True)
class Choice:
    """One of a few lower-case words."""

    words: tuple[str, ...]

    def parse(self, text: str) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        if text not in self.words:
            raise ValueError(f"expected one of {', '.join(self.words)}")
        return text


@dataclass(frozen=True, slots=True)
class Switch:
    """On or off: a bare flag, or a variable that is exactly `true` or `false`.

    With `takes_value` the flag can be followed by either word, too.
    """

    takes_value: bool = False

    def parse(self, text: str) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        if text not in {"true", "false"}:
            raise ValueError("expected true or false")
        return text == "true"


Kind = Text | PathText | Number | Choice | Switch


def setting(kind: Kind, help_text: str) -> dict[str, object]:
    """Return the metadata of a field."""
    return {"kind": kind, "help": help_text}
