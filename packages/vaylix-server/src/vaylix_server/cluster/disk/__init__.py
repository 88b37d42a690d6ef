"""What a node does about faults of disks: hung, rolled back, or with a snapshot that fails."""
