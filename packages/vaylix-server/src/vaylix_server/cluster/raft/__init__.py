"""Drives the Raft core with the log, the snapshots and the clock of this server."""
