"""The rules of locks, for both clients. `_aio` and `blocking` do their I/O."""
