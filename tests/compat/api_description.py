"""Describes the names of public_api.toml as they are installed, one line for each.

    python api_description.py CHECKOUT > api.txt

A record has sections: `[module NAME]`, `[program NAME]` and `[wire]`. Each line is
`name: description`. This runs under the interpreter of a release. It starts the console scripts,
which change signal handlers: give it a process.
"""

import ast
import copy
import dataclasses
import enum
import functools
import importlib
import inspect
import re
import sys
import tomllib
import types
import typing
from importlib.metadata import entry_points
from inspect import Parameter
from pathlib import Path
from unittest import mock

import click
from msgspec import NODEFAULT

Section = dict[str, str]

SPECIAL_METHODS = frozenset(
    f"__{name}__"
    for names in (
        "enter exit aenter aexit iter next aiter anext await call",
        "len bool contains getitem setitem delitem",
    )
    for name in names.split()
)
# Stands for a default that has no stable text, as it does in the signatures that mypyc writes.
OPAQUE = "..."
MISSING = object()


def is_ours(cls: type) -> bool:
    return cls.__module__.startswith("vaylix_")


def literal(value: object) -> str:
    if isinstance(value, enum.Enum):
        return literal(value.value)
    if isinstance(value, int) and not isinstance(value, bool):
        return repr(int(value))
    if type(value) is tuple and not value:
        return "()"
    return repr(value) if type(value) in (type(None), bool, float, str, bytes) else OPAQUE


class _Verbatim(str):
    __slots__ = ()
    __repr__ = str.__str__


def _parameters_of(function: typing.Any) -> list[Parameter]:
    if not hasattr(function, "__struct_fields__"):
        return list(inspect.signature(function).parameters.values())
    # The signature of a struct needs its annotations, which may name what only mypy imports.
    fields = function.__struct_fields__
    defaults = dict(zip(fields[::-1], function.__struct_defaults__[::-1], strict=False))
    return [
        Parameter(
            name,
            Parameter.POSITIONAL_OR_KEYWORD
            if name in function.__match_args__
            else Parameter.KEYWORD_ONLY,
            default=Parameter.empty
            if defaults.get(name, NODEFAULT) is NODEFAULT
            else defaults[name],
        )
        for name in fields
    ]


def _signature_in_source(method: typing.Any) -> str:
    """Read the signature of a compiled method; mypyc gives none if a default is not a literal."""
    owner = getattr(method, "__objclass__", getattr(method, "__self__", None))
    source = _source_of(owner) if inspect.isclass(owner) and is_ours(owner) else None
    for node in source.body if source else ():
        if getattr(node, "name", None) == method.__name__:
            arguments = copy.deepcopy(node.args)
            del (arguments.posonlyargs or arguments.args)[0]
            for each in ast.walk(arguments):
                if isinstance(each, ast.arg):
                    each.annotation = None
            for defaults in (arguments.defaults, arguments.kw_defaults):
                defaults[:] = [
                    each if isinstance(each, ast.Constant | None) else ast.Constant(...)
                    for each in defaults
                ]
            return f"({ast.unparse(arguments)})"
    return "(?)"


def signature_of(function: typing.Any, *, is_method: bool = False) -> str:
    """Return the parameters without annotations, or `(?)` if Python does not know them."""
    try:
        parameters = _parameters_of(function)
    except ValueError:
        return _signature_in_source(function)
    if is_method and parameters and parameters[0].kind is not Parameter.VAR_POSITIONAL:
        del parameters[0]
    bare = [
        each.replace(
            annotation=each.empty,
            default=each.empty if each.default is each.empty else _Verbatim(literal(each.default)),
        )
        for each in parameters
    ]
    return str(inspect.Signature(bare))


def describe_function(function: typing.Any, *, is_method: bool = False) -> str:
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    return f"{'async ' * is_async}def{signature_of(function, is_method=is_method)}"


def is_hook(value: object) -> bool:
    return inspect.isfunction(value) and any(name.endswith("_spec") for name in vars(value))


def describe_value(value: object) -> str:
    """Describe a name of a module that is not a class."""
    if is_hook(value):
        return f"hook{signature_of(value)}"
    return describe_function(value) if inspect.isroutine(value) else "value"


@functools.cache
def _classes_in(path: Path) -> dict[str, ast.ClassDef]:
    # The source of a compiled module lies beside it; a native module has only a stub.
    source = path.with_name(f"{path.name.partition('.')[0]}.py")
    tree = ast.parse((source if source.exists() else source.with_suffix(".pyi")).read_bytes())
    return {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}


def _source_of(cls: type) -> ast.ClassDef | None:
    return _classes_in(Path(sys.modules[cls.__module__].__file__)).get(cls.__name__)


@functools.cache
def _declared_names(cls: type) -> frozenset[str]:
    """Return what this class, not a base, defines, annotates or assigns to `self`."""
    source = _source_of(cls)
    assigned = [
        node.attr
        for node in (ast.walk(source) if source else ())
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and isinstance(node.value, ast.Name)
        and node.value.id == "self"
    ]
    return frozenset([*vars(cls), *inspect.get_annotations(cls), *assigned])


def members_of(cls: type) -> list[str]:
    names = {name for base in cls.__mro__ if is_ours(base) for name in _declared_names(base)}
    if issubclass(cls, enum.Enum):
        names.update(cls.__members__)
    return sorted(name for name in names if name[0] != "_" or name in SPECIAL_METHODS)


def describe_member(cls: type, name: str) -> str | None:
    """Describe a member of a class, or return None if there is none of this name."""
    if issubclass(cls, enum.Enum) and name in cls.__members__:
        return f"member {literal(cls.__members__[name])}"
    member = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), MISSING)
    if member is MISSING:
        return "attribute" if name in members_of(cls) else None
    if name in SPECIAL_METHODS:
        return "special method"
    if isinstance(member, classmethod | staticmethod | type(vars(dict)["fromkeys"])):
        return f"static {describe_function(getattr(cls, name))}"
    if isinstance(member, property):
        return "attribute" if member.fset else "property"
    is_field = name in getattr(cls, "__dataclass_fields__", ())
    if callable(member) and inspect.isroutine(member) and not is_field:
        return describe_function(member, is_method=True)
    return "attribute"


def is_protocol(cls: type) -> bool:
    return typing.Protocol in cls.__bases__


def required_members(cls: type) -> list[str]:
    """Return what an implementation has to define itself."""
    if is_protocol(cls):
        return members_of(cls)
    return sorted(getattr(cls, "__abstractmethods__", getattr(cls, "__required_keys__", ())))


def can_be_subclassed(cls: type) -> bool:
    if getattr(cls, "__final__", False) or issubclass(cls, enum.Enum):
        return False
    try:
        subclass = types.new_class("Subclass", (cls,))
    except TypeError:
        return False
    if "__mypyc_attrs__" not in vars(cls):
        return True
    # mypyc refuses a subclass only when it is instantiated.
    try:
        subclass.__new__(subclass)
    except TypeError as error:
        return "cannot inherit" not in str(error) and "acceptable base" not in str(error)
    return True


def _is_closed_by_mypyc(cls: type, compiled_modules: set[str]) -> bool:
    source = _source_of(cls)
    decorators = " ".join(map(ast.unparse, source.decorator_list)) if source else ""
    is_open = re.search("allow_interpreted_subclasses=True|native_class=False", decorators)
    return cls.__module__ in compiled_modules and not is_open


def kind_of(cls: type) -> str:
    if is_protocol(cls):
        return "protocol"
    if issubclass(cls, enum.Enum):
        return "enum"
    if dataclasses.is_dataclass(cls):
        return "dataclass"
    return "struct" if hasattr(cls, "__struct_fields__") else "class"


def _describe_class(name: str, cls: type, homes: dict[int, str], compiled: set[str]) -> Section:
    kind = kind_of(cls)
    lines = {name: kind}
    bases = [
        homes.get(id(base), f"builtins.{base.__name__}")
        for base in cls.__mro__[1:-1]
        if id(base) in homes or base.__module__ == "builtins"
    ]
    if bases:
        lines[f"{name} bases"] = " ".join(bases)
    if can_be_subclassed(cls):
        is_closed = _is_closed_by_mypyc(cls, compiled)
        lines[f"{name} subclasses"] = "unless compiled" if is_closed else "yes"
    if required := required_members(cls):
        lines[f"{name} requires"] = " ".join(required)
    if kind not in ("enum", "protocol") and signature_of(cls) != "(?)":
        lines[f"{name}()"] = f"def{signature_of(cls)}"
    return lines | {f"{name}.{each}": str(describe_member(cls, each)) for each in members_of(cls)}


def exports_of(module: typing.Any) -> list[str]:
    """Return the hooks and `__all__` of a module; without `__all__`, the names that it defines."""
    defined = [
        name
        for name, value in vars(module).items()
        if name[0] != "_" and getattr(value, "__module__", None) == module.__name__
    ]
    hooks = [name for name in defined if is_hook(getattr(module, name))]
    return sorted({*getattr(module, "__all__", defined), *hooks})


def describe_modules(names: dict[str, list[str]], compiled: set[str]) -> dict[str, Section]:
    """Describe these names of modules. A name that several export is described in the first."""
    exports = {
        module.__name__: {name: getattr(module, name) for name in names[module.__name__]}
        for module in map(importlib.import_module, names)
    }
    homes: dict[int, str] = {}
    for module, values in exports.items():
        for name, value in values.items():
            if inspect.isclass(value) or inspect.isroutine(value):
                homes.setdefault(id(value), f"{module}.{name}")
    sections: dict[str, Section] = {}
    for module, values in exports.items():
        lines = sections[f"module {module}"] = {}
        for name, value in values.items():
            if homes.get(id(value), f"{module}.{name}") != f"{module}.{name}":
                lines[name] = f"alias {homes[id(value)]}"
            elif inspect.isclass(value) and is_ours(value):
                lines |= _describe_class(name, value, homes, compiled)
            else:
                lines[name] = describe_value(value)
    return sections


def _describe_parameter(parameter: click.Parameter) -> str:
    words = ["flag" if getattr(parameter, "is_flag", False) else "value"]
    if parameter.multiple or parameter.nargs == -1:
        words.append("repeatable")
    if parameter.required:
        words.append("required")
    choices = getattr(parameter.type, "choices", None)
    listed = re.fullmatch(r"\[([\w-]+(?:\|[\w-]+)+)\]", parameter.metavar or "")
    if choices or listed:
        words.append(f"[{'|'.join(choices) if choices else listed[1]}]")
    return " ".join(words)


def describe_command(command: click.Command, path: str) -> Section:
    """Describe the options, arguments and subcommands, and the variables that the help names."""
    lines = {path: "command"}
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for position, argument in enumerate(arguments, 1):
        lines[f"{path} <{position}>"] = _describe_parameter(argument)
    texts = [command.help, command.epilog]
    for option in command.params:
        if isinstance(option, click.Option):
            texts += [option.help, option.envvar]
            for flag in (*option.opts, *option.secondary_opts):
                lines[f"{path} {flag}"] = _describe_parameter(option)
    for variable in sorted(set(re.findall(r"VAYLIX_[A-Z0-9_]*[A-Z0-9]\b", str(texts)))):
        lines[f"{path} ${variable}"] = "variable"
    for name, subcommand in sorted(getattr(command, "commands", {}).items()):
        lines |= describe_command(subcommand, f"{path} {name}")
    return lines


def describe_program(name: str) -> Section:
    """Describe a console script by the command that it starts; empty if it is not installed."""
    for script in entry_points(group="console_scripts", name=name):
        with mock.patch.object(click.Command, "main", autospec=True) as main:
            script.load()()
        return describe_command(main.call_args.args[0], name)
    return {}


def describe_wire() -> Section:
    """Describe the opcode of each command class, and of each phrase of the text grammar."""
    protocol = importlib.import_module("vaylix_protocol")
    classes = {name: getattr(protocol, name) for name in sorted(protocol.__all__)}
    lines = {
        name: f"opcode {cls.opcode:#04x}"
        for name, cls in classes.items()
        if inspect.isclass(cls) and isinstance(getattr(cls, "opcode", None), int)
    }
    for row in protocol.COMMANDS:
        is_local = row.opcode is None
        lines[row.name] = "local" if is_local else f"opcode {row.opcode:#04x}"
        if row.reply_kind is not None:
            lines[row.name] += f", reply {literal(row.reply_kind)}"
    return lines


def module_of(path: Path) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def describe_checkout(checkout: Path) -> dict[str, Section]:
    """Describe the packages of a checkout, which have to be the installed ones, not compiled."""
    listed = tomllib.loads((checkout / "tests/compat/public_api.toml").read_text(encoding="utf-8"))
    modules = {name: sorted(names.split()) for name, names in sorted(listed["modules"].items())}
    compiled, programs = set(), []
    for path in sorted(checkout.resolve().glob("packages/*/pyproject.toml")):
        package = importlib.import_module(path.parent.name.replace("-", "_"))
        assert Path(package.__file__).is_relative_to(path.parent)
        project = tomllib.loads(path.read_text(encoding="utf-8"))
        programs += project["project"].get("scripts", ())
        files = project["tool"].get("vaylix", {}).get("mypyc", ())
        compiled |= {module_of(Path(file).relative_to("src")) for file in files}
    return {
        **describe_modules(modules, compiled),
        **{f"program {name}": describe_program(name) for name in programs},
        "wire": describe_wire(),
    }


def format_record(sections: dict[str, Section]) -> str:
    return "\n".join(
        f"[{title}]\n" + "".join(f"{name}: {text}\n" for name, text in lines.items())
        for title, lines in sections.items()
    )


def parse_record(text: str) -> dict[str, Section]:
    blocks = [block.splitlines() for block in text.split("\n\n")]
    return {title[1:-1]: dict(line.split(": ", 1) for line in lines) for title, *lines in blocks}


if __name__ == "__main__":
    sys.stdout.write(format_record(describe_checkout(Path(sys.argv[1]))))
