"""What a server adds to membership: passwords, the rotation of the secret, and recovery."""
