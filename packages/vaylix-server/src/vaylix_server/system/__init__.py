"""Operating system services: clocks, descriptors, ids, certificates, signals, systemd."""
