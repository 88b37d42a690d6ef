"""What all tests have in common."""

import asyncio
import faulthandler
import gc
import importlib
import inspect
import os
import signal
from collections.abc import Generator, Iterator

import pytest
from hypothesis import HealthCheck, settings
from pytest_timeout import Settings

pytest_plugins = [
    "support.environment",
    "support.expected_skips",
    "support.start_caches",
    "support.compared_nodes",
    "support.shared_collection",
]

# Far more than a test takes, so that load on the machine does not fail it.
COROUTINE_TIMEOUT_SECONDS = 200
# For a test that has timed out to clean up.
CLEANUP_SECONDS = 60
STDERR = pytest.StashKey[int]()

# No deadline: the machines that run this are shared, and slow moments are not failures.
settings.register_profile(
    "vaylix", deadline=None, suppress_health_check=[HealthCheck.too_slow], max_examples=150
)
settings.load_profile("vaylix")
# For the README's test command, whose outcome must not depend on chance.
settings.register_profile("repeatable", settings.default, derandomize=True, database=None)

# A shell starts background jobs with Ctrl-C ignored, and the programs of tests would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config: pytest.Config) -> None:
    """Keep the real standard error, which is captured while tests run."""
    config.stash[STDERR] = os.dup(2)


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> None:
    """End the process with all stacks if a test outlives the signal of pytest-timeout."""
    seconds = settings.timeout + CLEANUP_SECONDS
    faulthandler.dump_traceback_later(seconds, exit=True, file=item.config.stash[STDERR])


def pytest_timeout_cancel_timer() -> None:
    """Disarm that."""
    faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from traversing all collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="session")
def pure_script_workers_under_sanitizers() -> None:
    """Keep sanitized code out of the confined Lua worker, which cannot run it.

    test_native_calls.py runs that code unconfined.
    """
    if "ASAN_OPTIONS" in os.environ:
        process = importlib.import_module("vaylix_resp._scripts.process")
        pure = "import os; os.environ['VAYLIX_PURE'] = '1'; "
        process._MAIN = pure + process._MAIN  # noqa: SLF001


@pytest.fixture
def collector_off() -> Iterator[None]:
    """Disable the garbage collector: Python drops an interrupt that arrives in its callbacks."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def whole_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the requests of one read together: a busy machine could end a time slice among them."""
    monkeypatch.setattr("vaylix_server.connections.session.SLICE_SECONDS", 3600)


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
