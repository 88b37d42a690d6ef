"""Import and export of keys, through the protocol alone.

`files` and `live_redis` read entries, `importer` stores them and `exporter` writes JSON lines.
`server` sends their requests. The command line is in `shell/_transfer.py`.
"""
