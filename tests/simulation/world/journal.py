"""The logs of all servers and the steps of the operator, in the order of their times."""

import sys
from datetime import UTC, datetime

from simulation.world.loop import unix_time


class Journal:
    def __init__(self):
        self.is_shown = False

    def note(self, source, text):
        if self.is_shown:
            print(f"{iso_time(unix_time())[11:-1]} {source:>9}  {text}", file=sys.stderr)  # noqa: T201


def iso_time(seconds):
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"


journal = Journal()
