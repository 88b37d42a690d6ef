"""The timed waits of the blocking client's threads."""

from __future__ import annotations

import queue
import threading

from vaylix_client.blocking._wakeup import wait_for_wakeup


def test_a_wait_whose_time_runs_out_as_it_begins_still_ends():
    def wait_often():
        # It takes an interrupt of the processor at the right moment.
        for _ in range(20_000):
            wait_for_wakeup(queue.SimpleQueue(), 1e-6)

    thread = threading.Thread(target=wait_often, daemon=True)
    thread.start()
    thread.join(60)
    assert not thread.is_alive()
