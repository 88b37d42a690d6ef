"""What all tests have in common."""

import asyncio
import gc
import inspect
import signal

import pytest
from hypothesis import settings

pytest_plugins = ["support.expected_skips"]

# Far more than a test takes, so that load on the machine does not fail it.
COROUTINE_TIMEOUT_SECONDS = 200

# No deadline: the machines that run this are shared, and slow moments are not failures.
settings.register_profile("vaylix", deadline=None, max_examples=150)
settings.load_profile("vaylix")

# A shell starts background jobs with Ctrl-C ignored, and the programs of tests would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from traversing all collected tests again and again."""
    gc.collect()
    gc.freeze()


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that is a coroutine function on an event loop of its own."""
    function = pyfuncitem.obj
    if not inspect.iscoroutinefunction(function):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(function).parameters}

    async def run() -> None:
        async with asyncio.timeout(COROUTINE_TIMEOUT_SECONDS):
            await function(**arguments)

    asyncio.run(run())
    return True
