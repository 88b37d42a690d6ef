"""The commands of both clients: single calls, batches, repeated writes and watches. No I/O."""
