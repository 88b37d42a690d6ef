"""Keeps the tests on the compiled core, from which the import of the planted bugs switches."""

from importlib import import_module
from unittest import mock

import pytest

from vaylix_replication import _node

with mock.patch.dict(vars(_node)):
    import_module("vaylix_replication.testing.planted_bugs")
    SWITCHED = dict(vars(_node))


@pytest.fixture
def core_from_sources():
    with mock.patch.dict(vars(_node), SWITCHED):
        yield
