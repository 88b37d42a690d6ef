"""The continuous backup: its files, the writer in a server, retention, and the restore."""
