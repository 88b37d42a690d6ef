"""The offline tools: what can be done with a data directory that no server uses.

`verify_directory` reads everything and changes nothing. `repair_directory` discards what is damaged
and not needed, after it has shown what is lost, and keeps copies. `copy_directory` makes a
consistent copy, also of a directory that a server is using. `dump_log` shows every entry.
"""
