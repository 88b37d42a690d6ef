"""The peer protocol, and the connections between nodes."""
