"""Runs `vaylix_replication` on this server's log and network.

From the top down: `assembly` builds a node, `report` describes it, `node` routes its events,
`members` decides who belongs to the cluster. Below them, `raft` and `network` are independent.
"""
