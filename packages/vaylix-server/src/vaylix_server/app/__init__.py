"""The server as a whole: how it is composed, started, maintained and stopped."""
