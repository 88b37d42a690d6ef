"""The kinds of values that a setting can have, and how each is read from text."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.settings.units import Unit


U16 = 2**16 - 1
U32 = 2**32 - 1
U64 = 2**64 - 1
_SWITCH_WORDS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(
    ("false", "no", "off", "0"), False
)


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

    def parse(self, text: str, unit: Unit | None = None) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        value = None if unit is None else unit.convert(text)
        # int() alone would take spaces, underscores and digits of other scripts.
        if text.isascii() and text.isdigit() and len(text) <= len(str(U64)):
            value = int(text)
        if value is None or not self.minimum <= value <= self.maximum:
            counted = "" if unit is None else f" {unit.name}, or with a unit as in {unit.examples}"
            raise ValueError(
                f"expected a whole number from {self.minimum} to {self.maximum}{counted}"
            )
        return value


@dataclass(frozen=True, slots=True)
class Choice:
    """One of a few lower-case words, written in any case."""

    words: tuple[str, ...]

    def parse(self, text: str) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        word, is_on = text.lower(), switch_value(text)
        if word not in self.words and is_on is not None:
            word = "on" if is_on else "off"
        if word not in self.words:
            raise ValueError(f"expected one of {', '.join(self.words)}")
        return word


@dataclass(frozen=True, slots=True)
class Switch:
    """On or off: a bare flag, or a variable with one of the words of `switch_value`.

    With `takes_value` the flag can be followed by such a word, too.
    """

    takes_value: bool = False

    def parse(self, text: str) -> object:
        """Return the value of `text`; ValueError says what would be accepted."""
        value = switch_value(text)
        if value is None:
            raise ValueError("expected true or false")
        return value


Kind = Text | PathText | Number | Choice | Switch


def switch_value(text: str) -> bool | None:
    """Return what `true`, `yes`, `on`, `1` and their opposites mean, in any case; else None."""
    return _SWITCH_WORDS.get(text.lower())


class Agreement(enum.Enum):
    """Whether the nodes of a cluster should have the same value of a setting."""

    PER_NODE = enum.auto()
    UNIFORM = enum.auto()
    UNIFORM_SECRET = enum.auto()


# Added to the metadata of a setting that a reload applies.
LIVE: dict[str, object] = {"is_live": True}


def setting(kind: Kind, help_text: str) -> dict[str, object]:
    """Return the metadata that all fields have. `Settings` uses the three functions below."""
    return {"kind": kind, "help": help_text}


def per_node(kind: Kind, help_text: str) -> dict[str, object]:
    """Return the metadata of a setting in which nodes may differ, such as an address or a path."""
    return setting(kind, help_text) | {"agreement": Agreement.PER_NODE}


def uniform(kind: Kind, help_text: str) -> dict[str, object]:
    """Return the metadata of a setting on which nodes should agree. INFO shows its value."""
    return setting(kind, help_text) | {"agreement": Agreement.UNIFORM}


def uniform_secret(kind: Kind, help_text: str) -> dict[str, object]:
    """Do as `uniform`, for a value that may contain credentials. INFO shows only a fingerprint."""
    return setting(kind, help_text) | {"agreement": Agreement.UNIFORM_SECRET}
