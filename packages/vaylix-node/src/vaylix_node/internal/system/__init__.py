"""Clocks, addresses and the speed of the disk; a standalone server uses them, too."""
