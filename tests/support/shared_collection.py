"""Lets the workers of pytest-xdist share the compiling of test modules and their imports.

Each worker collects all modules in the same order. In a new checkout they would all compile the
same file at the same time, which is two thirds of the collection. With a lock for each file, one
worker compiles it, and the others load its bytecode while that worker compiles the next file.
"""

import fcntl
import zlib
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def _locked(config, name):
    """Lock the byte of a temporary file that stands for this name.

    The checkout itself may be read-only, or on NFS, where a lock needs a file open for writing.
    """
    if not hasattr(config, "workerinput"):
        yield
        return
    # The temporary folders of all workers have the same parent.
    with Path(config.option.basetemp).with_name("collection.lock").open("ab") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, 1, zlib.crc32(name.encode()))
        yield


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    if not isinstance(collector, pytest.Module):
        return (yield)
    with _locked(collector.config, collector.nodeid):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config):
    """In this hook, Hypothesis parses all sources for their constants, and caches the result."""
    with _locked(config, "constants"):
        return (yield)
