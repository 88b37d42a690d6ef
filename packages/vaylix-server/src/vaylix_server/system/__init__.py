"""Operating system services: sockets, descriptors, ids, certificates, signals, systemd."""
