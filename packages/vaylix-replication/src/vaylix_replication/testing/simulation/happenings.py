"""The former name of the module `events`, kept for compatibility."""

from vaylix_replication.testing.simulation.events import EventKind

__all__ = ["Happening"]

Happening = EventKind
