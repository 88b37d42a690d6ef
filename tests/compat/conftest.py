"""Runs the tests of this folder that are coroutine functions."""

import asyncio
import inspect

import pytest

TEST_SECONDS_MAX = 120


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    function = pyfuncitem.obj
    if not inspect.iscoroutinefunction(function):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(function).parameters}
    asyncio.run(asyncio.wait_for(function(**arguments), TEST_SECONDS_MAX))
    return True
