"""Lua scripts: EVAL and SCRIPT, and the confined process that runs them.

In the server: `requests` parses the commands, `cache` keeps the sources, `runner` sends batches,
`effects` and `replies` check what comes back, `process` supervises the worker. In the worker:
`worker` answers batches by `native_calls`, or by `calls` and `commands`, which are their reference.
`interpreter`, the Lua files and `confinement` are the sandbox. Both sides know `messages`.
"""
