"""The commands of locks and rate limiters in Lua, for a worker that lacks `native_calls`.

A command in Python takes ten times as long, so a long loop would exceed the time limit of a script.
"""
