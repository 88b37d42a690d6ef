"""Finds earlier values and deleted keys in a backup, for `vaylix backup export` and `history`."""
