"""RESP2 and RESP3: bytes to commands, and replies to bytes."""
