"""The path to keys that a data engine keeps. A server without `--data-engine` runs none of it."""
