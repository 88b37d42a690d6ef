"""The limits that both forms of the worker share. Those that the server knows are in `messages`."""

from typing import Final

from vaylix_resp._scripts.messages import SECONDS_MAX

# The timer is set again only after this time, so a script may get this much more than its limit.
TIMER_SLACK_SECONDS: Final = 0.002
TIMER_SECONDS: Final = SECONDS_MAX + TIMER_SLACK_SECONDS
# A batch begins no further call once its replies and writes have about this size.
RESULT_BYTES_MAX: Final = 2 * 1024**2
# Lua 5.1 does not collect garbage when memory runs out, so a script must not inherit much.
INHERITED_BYTES_MAX: Final = 8 * 1024**2
# Each native command copies its value. Python keeps a larger one, and decodes it only once.
NATIVE_VALUE_BYTES_MAX: Final = 16 * 1024
