"""Whole servers on virtual time, under a random operator; see README.md."""
