"""The I/O of the asyncio client: its connections, locks and watches.

The public classes are in `aio` and `pool`. `blocking` does the same I/O with threads.
"""
