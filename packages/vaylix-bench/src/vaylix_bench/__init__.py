"""A load generator for Vaylix and Redis that reports throughput and latency."""
