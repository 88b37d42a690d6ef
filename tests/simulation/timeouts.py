"""The timeouts of the servers in a scenario, and the waits of the simulation that follow them."""

from vaylix_server import Settings
from vaylix_server.settings.reading import settings_from_text

_DEFAULTS = Settings()


class Timeouts:
    def __init__(self):
        self._settings = _DEFAULTS

    def follow(self, flags):
        texts = {flag.replace("-", "_"): text for flag, text in flags.items()}
        self._settings = settings_from_text(texts, {})

    @property
    def ack_seconds(self):
        return self._settings.replication_ack_timeout_ms / 1000

    @property
    def election_seconds_min(self):
        return self._settings.replication_election_timeout_min_ms / 1000

    @property
    def election_seconds_max(self):
        return self._settings.replication_election_timeout_max_ms / 1000

    @property
    def stop_seconds(self):
        return self._settings.stop_timeout_seconds

    @property
    def upload_seconds(self):
        """An idle cluster offers times up to two election timeouts before its last upload."""
        return self.extend(10, elections=2)

    def extend(self, seconds, *, elections=0, acks=0):
        """Adapt a wait that includes so many of the default timeouts. It never gets shorter."""
        election_ms = self._excess("replication_election_timeout_max_ms")
        ack_ms = self._excess("replication_ack_timeout_ms")
        return seconds + (elections * election_ms + acks * ack_ms) / 1000

    def _excess(self, name):
        return max(0, getattr(self._settings, name) - getattr(_DEFAULTS, name))


timeouts = Timeouts()
