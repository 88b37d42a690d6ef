"""The file of named contexts, which the shell and the console read."""

import inspect
from pathlib import Path

import pytest

import vaylix_client.contexts
from vaylix_client import ConfigurationError
from vaylix_client.contexts import config_file, read_contexts


def written(tmp_path, text, encoding="utf-8"):
    file = tmp_path / "config.toml"
    file.write_text(text, encoding=encoding)
    return file


def example():
    """The file of the module's documentation."""
    lines = inspect.getdoc(vaylix_client.contexts).split("\n")
    return "\n".join(line.strip() for line in lines if line.startswith("    "))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_example_reads_the_same_however_it_was_saved(tmp_path, encoding):
    contexts = read_contexts(written(tmp_path, example().replace("\n", "\r\n"), encoding))
    assert contexts.find().name == "test"
    prod = contexts.find("prod-eu")
    assert (len(prod.urls), prod.critical, prod.read_only) == (2, True, True)
    assert prod.password_file == Path("~/.secrets/vaylix").expanduser()
    with pytest.raises(ConfigurationError, match="no context prod; it has: test, prod-eu"):
        contexts.find("prod")


def test_without_a_file_there_are_no_contexts(tmp_path):
    assert read_contexts(tmp_path / "config.toml").find() is None
    assert config_file({}) is None
    assert config_file({"HOME": "/h"}) == Path("/h/.config/vaylix/config.toml")
    assert config_file({"HOME": "/h", "XDG_CONFIG_HOME": "/c"}) == Path("/c/vaylix/config.toml")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('[contexts.a]\nurls = ["vaylix://db"]\nreadonly = true', "unknown readonly; known are"),
        ('[contexts.a]\nurls = ["vaylix://db"]\nread_only = "yes"', "must be true or false"),
        ('[contexts.a]\nurls = "vaylix://db"', "urls must be a list"),
        ('[contexts.a]\nurls = ["redis://db"]', "unsupported URL scheme"),
        ('[contexts.a]\nurls = ["vaylix://db/1"]', "has a path.*config.toml, context a"),
        ("[context.a]", "must consist of"),
        ("context = ", r"^\[CLI-003\] Unusable File: \S+ is not TOML: Invalid value"),
    ],
)
def test_what_would_be_misunderstood_is_refused(tmp_path, text, cause):
    with pytest.raises(ConfigurationError, match=cause):
        read_contexts(written(tmp_path, text))
