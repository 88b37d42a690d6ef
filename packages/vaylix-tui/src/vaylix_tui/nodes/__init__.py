"""Connections to the nodes, for polling and for commands. No widgets."""
