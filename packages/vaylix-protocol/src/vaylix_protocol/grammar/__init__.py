"""The text language: parse a line into a command, show a reply, and one table behind both."""

from vaylix_protocol._escapes import escape_controls
from vaylix_protocol.grammar._completion import command_phrase, completions, usage_hint
from vaylix_protocol.grammar._errors import Conflict
from vaylix_protocol.grammar._format import OutputMode, commands_markdown, format_reply
from vaylix_protocol.grammar._help import help_text
from vaylix_protocol.grammar._lexer import tokenize
from vaylix_protocol.grammar._parser import ROOT_WORDS, parse_command
from vaylix_protocol.grammar._suggestions import suggestion
from vaylix_protocol.grammar._table import COMMANDS, CommandSpec
from vaylix_protocol.grammar._typed_lines import IfNotExists, parse_typed_line, typed_tokens

__all__ = [
    "COMMANDS",
    "ROOT_WORDS",
    "CommandSpec",
    "Conflict",
    "IfNotExists",
    "OutputMode",
    "command_phrase",
    "commands_markdown",
    "completions",
    "escape_controls",
    "format_reply",
    "help_text",
    "parse_command",
    "parse_typed_line",
    "suggestion",
    "tokenize",
    "typed_tokens",
    "usage_hint",
]
