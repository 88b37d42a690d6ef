"""What answers each command, once it has been admitted."""
