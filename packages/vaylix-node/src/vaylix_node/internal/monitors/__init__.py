"""Checks that run with each tick of the driver: faults of disks, and elections."""
