"""Times in the messages of the offline tools."""

from datetime import UTC, datetime, timedelta
from typing import Final

# The end of the year 9999, after which a time has no text.
LAST_MS: Final = 253_402_300_799_999


def time_text(time_ms: int) -> str:
    """Return a time as `--to-time` takes it, or as a number if it is after the year 9999."""
    if time_ms > LAST_MS:
        return str(time_ms)
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
