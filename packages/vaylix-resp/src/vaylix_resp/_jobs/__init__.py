"""Evaluated commands: read their keys, evaluate them on that copy, and commit with guards."""
