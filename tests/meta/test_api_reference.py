"""docs/api.toml lists the names that the manual shows or needs: no fewer, and no more.

Signatures are read from the sources, since most of their types are imported only for the type
checker. A location is the module that defines a name, and the name there.
"""

import ast
import builtins
import importlib
import pkgutil
import re
import tomllib
from functools import cache

import pytest
from qualified_names import definitions

from support.manual import PAGES, ROOT, blocks_of, spans_of, text_of

pytestmark = pytest.mark.medium

LISTED = {
    module: names.split()
    for module, names in tomllib.loads(text_of("docs/api.toml"))["modules"].items()
}
FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef
# The packages whose names a page uses without an import.
SUBJECTS = {
    "docs/guide/recipes.md": ("vaylix_client",),
    "docs/reference/client.md": ("vaylix_client", "vaylix_protocol"),
    "docs/reference/plugins.md": ("vaylix_server", "vaylix_storage", "vaylix_protocol"),
    "packages/vaylix-audit/README.md": ("vaylix_audit",),
    "packages/vaylix-client/README.md": ("vaylix_client",),
    "packages/vaylix-node/README.md": ("vaylix_node",),
    "packages/vaylix-protocol/README.md": ("vaylix_protocol",),
    "packages/vaylix-replication/README.md": ("vaylix_replication",),
    "packages/vaylix-server/README.md": ("vaylix_server",),
    "packages/vaylix-storage/README.md": ("vaylix_storage",),
    "packages/vaylix-tui/README.md": ("vaylix_tui",),
}
# What these pages show in the form of a Python name, but is no member of a listed name.
OTHER_WORDS = {
    # Of Python and other libraries.
    *("MutableMapping", "Protocol", "fork", "msgpack", "create_unix_server", "get_extra_info"),
    *("get_write_buffer_size", "is_closing", "pause_reading", "pause_writing", "resume_reading"),
    *("resume_writing", "set_protocol"),
    # Of the examples on the page.
    *("is_fatal", "semaphore", "Unauthorized", "n2"),
    # Optional methods of plugins, and a callback.
    *("has_file", "use_spare_slot", "resume"),
    # Of JSON output.
    *("exec_results", "is_exact", "is_lock_delay", "item_page", "not_found", "session_name"),
    "ttl_ms",
}
# Private classes in members and arguments that only share their name with one of the manual.
PRIVATE_CLASSES = {
    *("EventLog", "Table", "KeptBatches", "SegmentChain", "SpaceReclaimer", "TermRuns"),
    *("ClusterFacts", "NodeFacts", "ScreenContext"),
}


@cache
def sources():
    return {
        ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__"): path
        for source in ROOT.glob("packages/*/src")
        for pattern in ("*.pyi", "*.py")
        for path in source.rglob(pattern)
    }


def statements(scope):
    """Yield each name that a module or class binds, with its statement."""
    for node in scope.body:
        if isinstance(node, ast.If | ast.Try):
            yield from statements(node)
            yield from statements(ast.Module(node.orelse))
        elif isinstance(node, ast.Import):
            yield from ((alias.asname or alias.name, node) for alias in node.names)
        else:
            yield from ((name, node) for name, _ in definitions(ast.Module([node])))


@cache
def bound_in(module):
    return dict(reversed(list(statements(ast.parse(sources()[module].read_bytes())))))


def location(module, name):
    """Return the module that defines a name, and the name there; None if that is not ours."""
    first, _, rest = name.partition(".")
    if module not in sources():
        return None
    node = bound_in(module).get(first)
    if isinstance(node, ast.Import | ast.ImportFrom):
        (real,) = (alias.name for alias in node.names if (alias.asname or alias.name) == first)
        if isinstance(node, ast.Import):
            return location(real, rest)
        if (node.module, real) != (module, first):
            return location(node.module, f"{real}.{rest}".rstrip("."))
    elif node:
        return module, first
    if f"{module}.{first}" in sources():
        return location(f"{module}.{first}", rest)
    star = bound_in(module).get("*")
    return star and location(star.module, name)


def names_in(expression):
    """Return the dotted names in an expression, also in quotes."""
    return re.findall(r"[A-Za-z_][\w.]*", ast.unparse(expression)) if expression else []


def parts_of(module, name):
    """Yield the statement of a name, and of the public members that a class has or inherits."""
    node = bound_in(module)[name]
    if not isinstance(node, ast.ClassDef):
        yield module, name, node
        return
    for member, statement in statements(node):
        if not member.startswith("_") or member.endswith("__"):
            yield module, member, statement
    for base in node.bases:
        if found := location(module, names_in(base)[0]):
            yield from parts_of(*found)


def arguments_of(function):
    return [each for each in ast.walk(function.args) if isinstance(each, ast.arg)]


def is_required(argument, function):
    given = function.args
    positional = [*given.posonlyargs, *given.args]
    named = zip(given.kwonlyargs, given.kw_defaults, strict=True)
    return argument in positional[: len(positional) - len(given.defaults)] or any(
        each is argument and default is None for each, default in named
    )


def classes_in(module, expression, aliases=()):
    """Yield the locations of the classes and aliases in a type, and of those behind the aliases."""
    for name in names_in(expression):
        if (found := location(module, name)) and found not in aliases:
            yield found
            if isinstance(node := bound_in(found[0])[found[1]], ast.Assign | ast.AnnAssign):
                yield from classes_in(found[0], node.value, (*aliases, found))


def needed_by(module, name, is_shown=lambda _: True):
    """Yield the locations of the types of a name, of its shown members and of their arguments."""
    for home, member, node in parts_of(module, name):
        if not is_shown(f"{name}(" if member == "__init__" else member):
            continue
        if isinstance(node, FUNCTIONS):
            used = [a for a in arguments_of(node) if is_required(a, node) or is_shown(f"{a.arg}=")]
            types = [node.returns, *(each.annotation for each in used)]
        elif isinstance(node, ast.AnnAssign) and "TypeAlias" not in names_in(node.annotation):
            types = [node.annotation]
        else:
            types = [getattr(node, "value", None)]
        for each in types:
            yield from classes_in(home, each)


@cache
def listed():
    return {location(module, name) for module, names in LISTED.items() for name in names} - {None}


@cache
def programs():
    """Return the Python blocks of the manual and the files of the examples, parsed."""
    texts = [block.text for page in PAGES for block in blocks_of(page, "python")]
    texts += [path.read_text(encoding="utf-8") for path in ROOT.glob("examples/**/*.py")]
    return [ast.parse(text) for text in texts]


@cache
def dotted_names():
    """Return what the manual and the examples name with its package, also by an import."""
    prose = " ".join(map(text_of, PAGES))
    found = set(re.findall(r"(?<![\w/])vaylix_[a-z0-9]+(?:\.[A-Za-z_]\w*)+", prose))
    for tree in programs():
        imported = {}
        for node in ast.walk(tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                imported |= {each.asname or each.name: prefix + each.name for each in node.names}
        found |= set(imported.values())
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in imported:
                found.add(f"{imported[node.value.id]}.{node.attr}")
    return {name for name in found if name.partition(".")[0] in sources()}


@cache
def words_of(package):
    """Return the words of the code about a package, also with the `(` or `=` that follows."""
    pages = [page for page in SUBJECTS if package in SUBJECTS[page]]
    code = [span for page in pages for span in spans_of(page)]
    code += [block.text for page in pages for block in blocks_of(page, "python")]
    code += [text for text in map(ast.unparse, programs()) if package in text]
    code += [name for name in dotted_names() if package_of(name) == package]
    text = " ".join(code)
    return {*re.findall(r"\w+", text), *re.findall(r"\w+[(=]", text)}


def package_of(module):
    return module.partition(".")[0]


def test_each_listed_name_is_exported_by_its_module():
    for name, names in LISTED.items():
        module = importlib.import_module(name)
        exported = getattr(module, "__all__", vars(module))
        hooks = [each for each in vars(module) if each.startswith("vaylix_")]
        assert set(names) - {*exported, *hooks} == set(), name
        assert [each for each in names if not hasattr(module, each)] == [], name


def test_each_dotted_name_of_the_manual_exists_and_is_listed():
    assert len(dotted_names()) > 100
    unlisted = []
    for name in dotted_names() - LISTED.keys():
        pkgutil.resolve_name(name)
        if any(f"python -m {name}" in text_of(page) for page in PAGES):
            continue
        module, member = name, ""
        while module not in sources():
            module, _, member = module.rpartition(".")
        if member not in LISTED.get(module, ()):
            unlisted.append(name)
    assert not unlisted, f"list in docs/api.toml: {sorted(unlisted)}"


def members_of(module, name):
    """Yield a name, its public members, and their arguments."""
    yield name
    for _, member, node in parts_of(module, name):
        yield member
        if isinstance(node, FUNCTIONS):
            yield from (each.arg for each in arguments_of(node))
        if member == "__init__":
            stores = (each for each in ast.walk(node) if isinstance(each, ast.Attribute))
            yield from (each.attr for each in stores if isinstance(each.ctx, ast.Store))


def python_names_in(span):
    """Return the words of inline code that can only be Python: classes, calls and attributes."""
    span = re.sub(r"\"[^\"]*\"|'[^']*'", "", span)
    if re.fullmatch(r"[a-z]+(_[a-z]+)+|([A-Z][a-z]+)+", span):
        return [span]
    if re.search(
        r"^vaylix\.|[/$-]|\.(py|json|toml|md|log|key|env|txt|vaylix)\b", span.partition("(")[0]
    ):
        return []
    keywords = re.findall(r"(?:\(|, )(\w+)=", span)
    return [*re.findall(r"(\w+)\(", span), *re.findall(r"[a-z)]\.([A-Za-z]\w*)", span), *keywords]


@pytest.mark.parametrize(
    ("span", "names"),
    [
        ("read_many", ["read_many"]),
        ("ConflictError", ["ConflictError"]),
        ('tx.check(item, expiry="a.b")', ["check", "check", "expiry"]),
        ("--data-dir a.b", []),
        ("config.toml", []),
    ],
)
def test_python_names_are_told_from_other_inline_code(span, names):
    assert python_names_in(span) == names


@cache
def quoted_words(package):
    """Return the strings of a package that are one word, such as the fields of JSON output."""
    paths = [path for module, path in sources().items() if package_of(module) == package]
    code = "".join(path.read_text(encoding="utf-8") for path in paths)
    return set(re.findall(r'"(\w+)"', re.sub(r"(?s)__all__ = \[.*?\]", "", code)))


@pytest.mark.parametrize("page", SUBJECTS)
def test_each_python_name_in_the_text_of_a_page_is_a_listed_name_or_a_member_of_one(page):
    known = {*OTHER_WORDS, *dir(builtins)}
    for module, names in LISTED.items():
        if package_of(module) in SUBJECTS[page]:
            known |= set(module.split("."))
            locations = filter(None, (location(module, name) for name in names))
            known |= {member for found in locations for member in members_of(*found)}
    spans = [span for span in spans_of(page) if not span.startswith(("vaylix_", "python "))]
    quoted = set().union(*map(quoted_words, SUBJECTS[page]))
    shown = {name for span in spans if span not in quoted for name in python_names_in(span)}
    assert shown <= known, f"renamed, or not in docs/api.toml: {sorted(shown - known)}"


def test_the_classes_in_the_signatures_that_the_manual_shows_are_listed():
    missing = {
        f"{home}.{needed}, for {name}"
        for module, name in listed()
        for home, needed in needed_by(module, name, words_of(package_of(module)).__contains__)
        if (home, needed) not in listed()
        and isinstance(bound_in(home)[needed], ast.ClassDef)
        and needed not in PRIVATE_CLASSES
    }
    assert not missing, f"list in docs/api.toml: {sorted(missing)}"


def is_shown(module, name):
    """Return whether the manual shows a name, or the group that it belongs to."""
    is_of_group = name.endswith(("Error", "_CHECKS")) or name.startswith(("vaylix_", "__"))
    forms = {module, module.rpartition(".")[2]} if module in dotted_names() else set()
    is_described = "." in module and any(forms.intersection(spans_of(page)) for page in PAGES)
    return is_of_group or is_described or name in words_of(package_of(module))


def led_to_by(module, name):
    """Yield the locations in the reference of a name: types, bases, and names in docstrings."""
    yield from needed_by(module, name)
    node = bound_in(module)[name]
    for base in getattr(node, "bases", ()):
        yield from classes_in(module, base)
    quoted = set(re.findall(r"`(\w+)`", ast.unparse(node)))
    for home, other in listed():
        if other in quoted and package_of(home) == package_of(module):
            yield home, other


def test_each_listed_name_is_shown_or_is_in_the_reference_of_one_that_is():
    entries = [(module, name) for module, names in LISTED.items() for name in names]
    waiting = [location(*each) for each in entries if is_shown(*each)]
    reached = {None}
    while waiting:
        if (found := waiting.pop()) not in reached:
            reached.add(found)
            waiting += led_to_by(*found)
    unused = [".".join(each) for each in entries if location(*each) not in reached]
    assert not unused, f"show in the manual, or remove from docs/api.toml: {unused}"
