"""The commands that name no keys: about the connection, the server, and all keys at once."""
