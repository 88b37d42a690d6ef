"""Runs the keyspace and the users on a member of `vaylix_node`.

`node` connects the parts and routes their events, and `report` describes the result.
"""
