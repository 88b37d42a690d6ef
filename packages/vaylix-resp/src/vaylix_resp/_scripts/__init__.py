"""Lua scripts: EVAL and SCRIPT, and the confined process that runs them.

In the server: `requests` parses the commands, `cache` keeps the sources, `runner` sends batches,
`effects` and `replies` check what comes back, `process` supervises the worker. In the worker:
`worker`, `interpreter`, `confinement` and the Lua files. Both know `messages`.
"""
