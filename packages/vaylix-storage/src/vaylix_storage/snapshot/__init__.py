"""Snapshot files, and the manifest that says which of them are committed."""
