"""The build of the documentation site adapts pages, and finds what is broken in its result."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest
from qualified_names import wrong_names

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "build_docs.py"
SPEC = importlib.util.spec_from_file_location("build_docs", SCRIPT)
build_docs = importlib.util.module_from_spec(SPEC)
SPEC.loader.exec_module(build_docs)


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


@pytest.mark.parametrize(
    ("element", "problem"),
    [
        ('<a href="b.html#there">', None),
        ('<a href="https://example.org/">', None),
        ('<a href="b.html#gone">', "no anchor b.html#gone"),
        ('<a href="#gone">', "no anchor #gone"),
        ('<a href="gone.html">', "no file gone.html"),
        ('<img src="gone.svg">', "no file gone.svg"),
        ('<script src="//example.org/a.js"></script>', "loads //example.org/a.js"),
        ('<link href="https://example.org/a.css">', "loads https://example.org/a.css"),
    ],
)
def test_a_broken_link_or_a_file_from_another_host_is_a_problem(element, problem, tmp_path):
    site = write(tmp_path, {"a.html": element, "b.html": '<h1 id="there">'})
    assert list(build_docs.problems_of(site)) == ([f"a.html: {problem}"] if problem else [])


def test_links_to_files_and_folders_of_the_repository_lead_to_pages(tmp_path):
    text = "[a](../unit.service) [b](../package#use) [c](../folder) [d](gone.md) `x[0](y)`\n"
    files = {"docs/a.md": text, "unit.service": "[Unit]\n", "package/README.md": "", "folder/f": ""}
    root, copy = write(tmp_path / "root", files), tmp_path / "copy"
    pages = build_docs.Pages(root, copy)
    pages.add(root / "docs/a.md")
    assert (copy / "docs/a.md").read_text() == (
        "[a](../unit.service.md) [b](../package/README.md#use) [c](../folder.md) "
        "[d](gone.md) `x[0](y)`\n"
    )
    assert "[Unit]" in (copy / "unit.service.md").read_text()
    assert "`f`" in (copy / "folder.md").read_text()
    assert pages.problems == ["docs/a.md: no file gone.md"]


def test_tables_and_numbered_lists_are_adapted_to_the_generator(tmp_path):
    root = write(tmp_path / "root", {"a.md": "| `a\\|b` |\n\n`a\\|b`\n\n1. Run:\n\n   more\n"})
    build_docs.Pages(root, tmp_path).add(root / "a.md")
    assert (tmp_path / "a.md").read_text() == "| `a|b` |\n\n`a\\|b`\n\n1. Run:\n\n    more\n"


def test_the_reference_has_public_names_once_and_no_internal_ones():
    modules = build_docs.public_modules()
    assert {"vaylix_client", "vaylix_client.blocking", "vaylix_storage.errors"} <= set(modules)
    assert "ServerError" in modules["vaylix_client"]
    assert "ServerError" not in modules["vaylix_client.errors"]
    assert "vaylix_storage.internal" not in modules


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ("`Get` is a command of `vaylix_a.commands`; see `vaylix_a.Get.spec`.", None),
        ("`Append` is a command\nof `vaylix_a.commands`.", "vaylix_a.commands.Append"),
        ("Use `Append` from `vaylix_a`.", "vaylix_a.Append"),
        ("See `vaylix_a.gone.Get`.", "vaylix_a.gone.Get"),
        ("See `vaylix_a.commands.Path`, which it only imports.", "vaylix_a.commands.Path"),
    ],
)
def test_a_docstring_that_places_a_name_in_the_wrong_module_is_a_problem(text, wrong, tmp_path):
    files = {
        "__init__.py": "from vaylix_a.commands import *",
        "commands.py": "from pathlib import Path\n__all__ = ['Get']\nclass Get: spec = Path()",
        "ports.py": f'"""{text}"""\nclass Append: ...',
    }
    write(tmp_path / "packages/a/src/vaylix_a", files)
    expected = [f"packages/a/src/vaylix_a/ports.py: no {wrong}"] if wrong else []
    assert list(wrong_names(tmp_path)) == expected
