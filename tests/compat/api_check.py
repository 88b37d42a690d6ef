"""Finds what a program written against a recorded API could no longer do.

    python -m compat.api_check compat/releases/*/api.txt

Additions are fine unless they ask something of old callers or old implementations.
"""

import ast
import importlib
import inspect
import pkgutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from compat import api_description as api
from compat.api_description import Section


@dataclass(frozen=True)
class Parameters:
    positional: list[str]
    keywords: list[str]
    defaults: dict[str, str]
    has_args: bool
    has_kwargs: bool

    @classmethod
    def parse(cls, signature: str) -> "Parameters":
        node = ast.parse(f"def f{signature}: pass").body[0].args
        positional = [each.arg for each in (*node.posonlyargs, *node.args)]
        keyword_only = [each.arg for each in node.kwonlyargs]
        defaults = [
            *zip(reversed(positional), reversed(node.defaults), strict=False),
            *zip(keyword_only, node.kw_defaults, strict=True),
        ]
        return cls(
            positional=positional,
            keywords=[each.arg for each in node.args] + keyword_only,
            defaults={name: ast.unparse(value) for name, value in defaults if value},
            has_args=node.vararg is not None,
            has_kwargs=node.kwarg is not None,
        )

    @property
    def names(self) -> list[str]:
        return list(dict.fromkeys(self.positional + self.keywords))


def signature_breaks(old: Parameters, new: Parameters, *, is_implemented: bool) -> Iterator[str]:
    """Yield why a call that bound to `old` fails or means something else with `new`.

    `is_implemented`: others implement the method, so it cannot get even an optional parameter.
    """
    successors = dict(zip(old.positional, new.positional, strict=False))
    for name in old.positional:
        if name not in successors and not new.has_args:
            yield f"`{name}` can no longer be passed by position"
    for name in old.keywords:
        if successors.get(name, name) != name:
            yield f"`{successors[name]}` took the position of `{name}`"
        elif name in new.keywords:
            successors[name] = name
        elif not new.has_kwargs:
            yield f"`{name}` can no longer be passed by keyword"
    for name, successor in successors.items():
        before, now = old.defaults.get(name), new.defaults.get(successor)
        if before and not now:
            yield f"`{name}` is now required"
        elif before and before != now and api.OPAQUE not in (before, now):
            yield f"the default of `{name}` was {before} and is {now}"
    for name in new.names:
        if name in successors.values():
            continue
        if name not in new.defaults:
            yield f"`{name}` is new and required"
        elif is_implemented:
            yield f"`{name}` is new, and implementations lack it"
    if old.has_args and not (new.has_args and len(new.positional) <= len(old.positional)):
        yield "further positional arguments no longer go to `*args`"
    if old.has_kwargs and not new.has_kwargs:
        yield "further keyword arguments are no longer accepted"


def _description_breaks(old: str, new: str | None, *, is_implemented: bool = False) -> list[str]:
    if new is None:
        return ["is gone"]
    if old in (new, "value") or (old, new) == ("property", "attribute"):
        return []
    old_kind, new_kind = old.partition("(")[0], new.partition("(")[0]
    if "(" not in old or new_kind not in (old_kind, f"static {old_kind}") or "(?)" in new:
        return [f"was `{old}` and is `{new}`"]
    before, now = Parameters.parse(old[len(old_kind) :]), Parameters.parse(new[len(new_kind) :])
    if old_kind == "hook":
        # An implementation takes those arguments of a hook that it names.
        return [f"`{name}` is no longer passed" for name in before.names if name not in now.names]
    return list(signature_breaks(before, now, is_implemented=is_implemented))


def _resolve(name: str) -> object:
    module, _, attribute = name.rpartition(".")
    try:
        return getattr(pkgutil.resolve_name(f"{module}:"), attribute, api.MISSING)
    except ImportError:
        return api.MISSING


def _class_breaks(name: str, cls: type, lines: Section) -> Iterator[str]:
    if lines[name] not in ("class", api.kind_of(cls)):
        yield f"{name}: is no longer a {lines[name]}"
    for base in lines.get(f"{name} bases", "").split():
        if _resolve(base) not in cls.__mro__:
            yield f"{name}: is no longer a subclass of {base}"
    subclasses = lines.get(f"{name} subclasses")
    is_excused = subclasses == "unless compiled" and "__mypyc_attrs__" in vars(cls)
    if subclasses and not is_excused and not api.can_be_subclassed(cls):
        yield f"{name}: can no longer be subclassed"
    required = lines.get(f"{name} requires", "").split()
    for member in api.required_members(cls):
        if member not in required:
            yield f"{name}.{member}: is newly required, and implementations lack it"
    if constructor := lines.get(f"{name}()"):
        for why in _description_breaks(constructor, f"def{api.signature_of(cls)}"):
            yield f"{name}(): {why}"
    for key, old in lines.items():
        if key.startswith(f"{name}."):
            member = key.removeprefix(f"{name}.")
            new = api.describe_member(cls, member)
            for why in _description_breaks(old, new, is_implemented=member in required):
                yield f"{key}: {why}"


def module_breaks(module_name: str, lines: Section) -> Iterator[str]:
    try:
        module = importlib.import_module(module_name)
    except ImportError as error:
        yield f"cannot be imported: {error}"
        return
    for name, old in lines.items():
        if not name.isidentifier():
            continue
        value = getattr(module, name, api.MISSING)
        if value is api.MISSING:
            yield f"{name}: is gone"
        elif old.startswith("alias "):
            if value is not _resolve(old.removeprefix("alias ")):
                yield f"{name}: is no longer an {old}"
        elif old not in ("class", "dataclass", "enum", "protocol", "struct"):
            new = api.describe_value(value)
            yield from (f"{name}: {why}" for why in _description_breaks(old, new))
        elif inspect.isclass(value):
            yield from _class_breaks(name, value, lines)
        else:
            yield f"{name}: is no longer a class"


def _choices(description: str) -> set[str]:
    return set(description.partition("[")[2].removesuffix("]").split("|")) - {""}


def program_breaks(old: Section, new: Section) -> Iterator[str]:
    for name, before in old.items():
        now = new.get(name)
        if now is None:
            yield f"{name}: is gone"
        elif (
            before.split()[0] != now.split()[0]
            or ("repeatable" in before.split() and "repeatable" not in now.split())
            or (_choices(now) and _choices(before) - _choices(now))
        ):
            yield f"{name}: was `{before}` and is `{now}`"
    for name, now in new.items():
        is_of_old_command = name.rpartition(" ")[0] in old
        was_required = "required" in old.get(name, "").split()
        if "required" in now.split() and is_of_old_command and not was_required:
            yield f"{name}: is now required"


def wire_breaks(old: Section, new: Section) -> Iterator[str]:
    for name, before in old.items():
        if new.get(name) != before:
            yield f"{name}: was `{before}` and is `{new.get(name, 'gone')}`"


def find_breaks(record: dict[str, Section]) -> Iterator[str]:
    """Yield a line for each way in which the installed packages break `record`."""
    for title, lines in record.items():
        kind, _, name = title.partition(" ")
        if kind == "module":
            breaks = module_breaks(name, lines)
        elif kind == "program":
            breaks = program_breaks(lines, api.describe_program(name))
        else:
            breaks = wire_breaks(lines, api.describe_wire())
        yield from (f"[{title}] {each}" for each in breaks)


if __name__ == "__main__":
    for path in map(Path, sys.argv[1:]):
        for line in find_breaks(api.parse_record(path.read_text(encoding="utf-8"))):
            sys.stdout.write(f"{path.parent.name} {line}\n")
