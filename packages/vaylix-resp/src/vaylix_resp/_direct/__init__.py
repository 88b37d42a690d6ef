"""Direct commands: each is one command of the server."""
