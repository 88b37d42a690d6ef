"""The native form of usual scripts in the server, which is optional. `_jobs` is the reference."""
