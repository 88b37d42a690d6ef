"""Interpretation of server replies. Pure: no event loop, clock, socket or widget."""
