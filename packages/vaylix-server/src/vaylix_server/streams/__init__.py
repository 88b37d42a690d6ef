"""FOLLOW: the changes of keys and prefixes, sent from the history as it grows."""
