"""Serves clients on a node that does not lead: forwards their writes, and confirms their reads."""
