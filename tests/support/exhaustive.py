"""Leaves some cases of a long test to the session `exhaustive`."""

import pytest


def exhaustive(*cases):
    return [pytest.param(case, marks=pytest.mark.exhaustive) for case in cases]
