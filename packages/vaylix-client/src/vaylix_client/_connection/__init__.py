"""The protocol of a connection, for both clients: requests, the choice of a node, retries."""
