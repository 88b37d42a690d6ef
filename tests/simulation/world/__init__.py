"""Virtual time, threads, a network and processes, for whole and unchanged servers.

Files are real. Importing these modules changes nothing: `patches.install` does, in a worker.
"""
