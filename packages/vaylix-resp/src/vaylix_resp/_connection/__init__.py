"""One connection without I/O: its input, its transaction, and the way of each command."""
