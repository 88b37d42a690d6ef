"""The record and the handler of each command, by topic."""
