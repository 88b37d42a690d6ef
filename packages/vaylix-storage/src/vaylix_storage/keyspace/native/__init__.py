"""The native table and executor: one optional extension module, `_native`, and its sources."""
