"""The parts of a node, which the server also uses. They are no public API, and may change.

From the top down: `member` connects the parts and routes their events, `monitors` follow the
driver, and `members` decides who belongs to the cluster. Below them, `raft` and `network` are
independent. An application supplies what `application`, `events` and `options` describe.
"""
