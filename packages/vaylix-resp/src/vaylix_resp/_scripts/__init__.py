"""Lua scripts: EVAL and SCRIPT, and the confined process that runs them.

In the server: `requests` parses the commands, `cache` keeps the sources, `runner` checks what a
script has done, `process` supervises the worker. In the worker: `worker`, `interpreter`,
`confinement` and the Lua files. Both know `messages`.
"""
