"""Drives the Raft core with a log, snapshots and a clock."""
