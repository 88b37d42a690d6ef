"""Snapshots while requests go on, and what all work on the whole state shares."""
