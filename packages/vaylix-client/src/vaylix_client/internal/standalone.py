"""The refusal of a standalone server among several, for a program that connects to each."""

from vaylix_client._connection.standalone import AT_ANY_SERVER, standalone_error

__all__ = ["AT_ANY_SERVER", "standalone_error"]
