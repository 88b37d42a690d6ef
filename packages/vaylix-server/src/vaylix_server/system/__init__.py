"""What the server takes from its machine: clocks, descriptors, ids, certificates, systemd."""
