"""WAIT, and the index that prefixes need."""
