"""What all tests have in common."""

import gc
import signal

from hypothesis import settings

pytest_plugins = ["support.expected_skips"]

# No deadline: the machines that run this are shared, and slow moments are not failures.
settings.register_profile("vaylix", deadline=None, max_examples=150)
settings.load_profile("vaylix")

# A shell starts background jobs with Ctrl-C ignored, and the programs of tests would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from traversing all collected tests again and again."""
    gc.collect()
    gc.freeze()
