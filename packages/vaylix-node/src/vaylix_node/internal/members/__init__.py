"""Who belongs to a cluster: its stored state, the bootstrap and membership changes."""
