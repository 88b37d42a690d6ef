"""Code that the shell shares with vaylix-tui, which pins this package. It is no public API."""
