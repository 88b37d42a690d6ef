"""The native form of the worker's calls: one optional extension module, and its Python side."""
