"""Lets the workers of pytest-xdist share the compiling of test modules and their imports.

Each worker collects all modules in the same order. In a new checkout they would all compile the
same file at the same time, which is two thirds of the collection. With a lock on each file, one
worker compiles it, and the others load its bytecode while that worker compiles the next file.
"""

import fcntl
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def _locked(path):
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    if not isinstance(collector, pytest.Module):
        return (yield)
    with _locked(collector.path):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems():
    """In this hook, Hypothesis parses all sources for their constants, and caches the result."""
    with _locked(Path(__file__)):
        return (yield)
