"""The continuous backup: names, files and catalog, which upload, recovery and undo share."""
