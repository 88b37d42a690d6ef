"""Who belongs to a cluster: its stored state, bootstrap and membership changes."""
