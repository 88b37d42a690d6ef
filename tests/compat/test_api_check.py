"""The API check finds planted breaks, and lets additions pass."""

import importlib
import sys
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

import click
import pytest

from compat import api_description as api
from compat.api_check import find_breaks, program_breaks, wire_breaks

HEADER = """
import abc, dataclasses, enum, typing
import msgspec, pluggy
hookspec = pluggy.HookspecMarker("planted")
"""
MODULE = "vaylix_planted"
STRUCT = "class C(msgspec.Struct): "
DATACLASS = "@dataclasses.dataclass\nclass C: "
PROTOCOL = "class C(typing.Protocol):\n def m(self): ...\n"
ABSTRACT = "class C(abc.ABC):\n @abc.abstractmethod\n def m(self): ...\n"
ENUM = "class C(enum.Enum): "

BREAKS = [
    ("def f(): ...", "def g(): ...", "f: is gone"),
    ("def f(): ...", "async def f(): ...", "is `async def()`"),
    ("def f(a): ...", "def f(a, b): ...", "`b` is new and required"),
    ("def f(a): ...", "def f(a, *, b): ...", "`b` is new and required"),
    ("def f(a): ...", "def f(b): ...", "`b` took the position of `a`"),
    ("def f(a, b): ...", "def f(b, a): ...", "`b` took the position of `a`"),
    ("def f(a=1): ...", "def f(b=0, a=1): ...", "`b` took the position of `a`"),
    ("def f(a): ...", "def f(*, a): ...", "`a` can no longer be passed by position"),
    ("def f(a): ...", "def f(a, /): ...", "`a` can no longer be passed by keyword"),
    ("def f(*, a=1): ...", "def f(): ...", "`a` can no longer be passed by keyword"),
    ("def f(a=1): ...", "def f(a): ...", "`a` is now required"),
    ("def f(a=1): ...", "def f(a=2): ...", "the default of `a` was 1 and is 2"),
    ("def f(*a): ...", "def f(b=1, *a): ...", "no longer go to `*args`"),
    ("def f(**a): ...", "def f(): ...", "no longer accepted"),
    ("def f(): ...\ng = f", "def f(): ...\ndef g(): ...", "g: is no longer an alias"),
    ("@hookspec\ndef h(a): ...", "@hookspec\ndef h(): ...", "`a` is no longer passed"),
    ("@hookspec\ndef h(): ...", "def h(): ...", "was `hook()`"),
    ("class C: ...", "def C(): ...", "is no longer a class"),
    ("class C: ...", "@typing.final\nclass C: ...", "can no longer be subclassed"),
    ("class C: ...", "class C:\n def __init__(self, a): ...", "C(): `a` is new and required"),
    ("class C(KeyError): ...", "class C(Exception): ...", "subclass of builtins.KeyError"),
    ("class B: ...\nclass C(B): ...", "class B: ...\nclass C: ...", f"subclass of {MODULE}.B"),
    ("class C:\n def m(self): ...", "class C: ...", "C.m: is gone"),
    ("class C:\n def __len__(self): ...", "class C: ...", "C.__len__: is gone"),
    ("class C:\n def m(self): ...", "class C:\n @property\n def m(self): ...", "is `property`"),
    ("class C:\n @classmethod\n def m(cls): ...", "class C:\n def m(self): ...", "is `def()`"),
    ("class C:\n def m(self): self.a = 1", "class C:\n def m(self): self.b = 1", "C.a: is gone"),
    (STRUCT + "a: int; b: int", STRUCT + "b: int; a: int", "`b` took the position of `a`"),
    (STRUCT + "a: int = 1", STRUCT + "a: int", "`a` is now required"),
    (DATACLASS + "a: int", DATACLASS + "a: int; b: int", "`b` is new and required"),
    (DATACLASS + "...", "class C: ...", "is no longer a dataclass"),
    (ENUM + "A = 1", ENUM + "A = 2", "was `member 1`"),
    (ENUM + "A = 1; B = 1", ENUM + "A = 1", "C.B: is gone"),
    (PROTOCOL, PROTOCOL + " def n(self): ...", "C.n: is newly required"),
    (PROTOCOL, PROTOCOL + " a: int", "C.a: is newly required"),
    (PROTOCOL, PROTOCOL.replace("self", "self, a=1"), "`a` is new, and implementations lack it"),
    (ABSTRACT, ABSTRACT + " @abc.abstractmethod\n def n(self): ...", "C.n: is newly required"),
]
ADDITIONS = [
    ("def f(a): ...", "def f(a=1, b=2, *, c=3): ...\ndef g(): ..."),
    ("def f(a, /): ...", "def f(b): ..."),
    ("def f(*, a, b): ...", "def f(b, a): ..."),
    ("def f(a): ...", "def g(a): ...\nf = g"),
    ("@hookspec\ndef h(a): ...", "@hookspec\ndef h(b, a): ..."),
    ("class C:\n def m(self): ...", "class B:\n def m(self, a=1): ...\nclass C(B): ..."),
    ("class C:\n @property\n def a(self): ...", "class C:\n def __init__(self): self.a = 1"),
    (STRUCT + "a: int", STRUCT + "a: int; b: int = 0"),
    (ENUM + "A = 1", ENUM + "B = 1; A = 1; C = 2"),
    (ABSTRACT, ABSTRACT + " def n(self): ..."),
]


@pytest.fixture
def compare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], str]]:
    """Records one source of a module, and returns the breaks of another."""
    numbers = count()

    def install(source: str) -> None:
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        (folder / f"{MODULE}.py").write_text(HEADER + source)
        monkeypatch.syspath_prepend(folder)
        sys.modules.pop(MODULE, None)
        importlib.import_module(MODULE)

    def compare(old: str, new: str) -> str:
        install(old)
        names = {MODULE: api.exports_of(sys.modules[MODULE])}
        record = api.parse_record(api.format_record(api.describe_modules(names, set())))
        assert list(find_breaks(record)) == []
        install(new)
        return "\n".join(find_breaks(record))

    yield compare
    del sys.modules[MODULE]


@pytest.mark.parametrize(("old", "new", "expected"), BREAKS, ids=range(len(BREAKS)))
def test_a_break_is_found(compare, old: str, new: str, expected: str) -> None:
    assert expected in compare(old, new)


@pytest.mark.parametrize(("old", "new"), ADDITIONS, ids=range(len(ADDITIONS)))
def test_an_addition_passes(compare, old: str, new: str) -> None:
    assert compare(old, new) == ""


def test_a_missing_module_and_a_missing_program_are_found() -> None:
    record = {"module vaylix_gone": {}, "program vaylix-gone": {"vaylix-gone": "command"}}
    assert list(find_breaks(record)) == [
        "[module vaylix_gone] cannot be imported: No module named 'vaylix_gone'",
        "[program vaylix-gone] vaylix-gone: is gone",
    ]


def program(*parameters: click.Parameter, subcommand: str = "sub") -> api.Section:
    commands = [click.Command(subcommand, params=list(parameters))]
    return api.describe_command(click.Group(commands=commands), "tool")


def option(**attributes) -> click.Option:
    return click.Option(["--a"], **attributes)


@pytest.mark.parametrize(
    ("old", "new", "broken"),
    [
        (program(), program(subcommand="other"), ["tool sub"]),
        (program(option()), program(), ["tool sub --a"]),
        (program(option()), program(option(is_flag=True)), ["tool sub --a"]),
        (program(option()), program(option(required=True)), ["tool sub --a"]),
        (program(option(multiple=True)), program(option()), ["tool sub --a"]),
        (program(option(envvar="VAYLIX_A")), program(option()), ["tool sub $VAYLIX_A"]),
        (program(option(metavar="[x|y]")), program(option(metavar="[x|z]")), ["tool sub --a"]),
        (program(), program(click.Argument(["path"])), ["tool sub <1>"]),
        (program(), program(option()), []),
        (program(option(metavar="[x|y]")), program(option(type=click.Choice("xyz"))), []),
    ],
)
def test_a_command_line_that_worked_has_to_work(old, new, broken: list[str]) -> None:
    assert [line.partition(":")[0] for line in program_breaks(old, new)] == broken


def test_a_command_keeps_its_opcode() -> None:
    old = {"Get": "opcode 0x03", "Set": "opcode 0x04", "Del": "opcode 0x05"}
    new = {"Get": "opcode 0x03", "Set": "opcode 0x06", "Add": "opcode 0xe0"}
    assert [line.partition(":")[0] for line in wire_breaks(old, new)] == ["Set", "Del"]
