"""Lists, restores and verifies a backup, for `vaylix backup`."""
