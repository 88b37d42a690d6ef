"""The Redis protocol for a Vaylix server."""
