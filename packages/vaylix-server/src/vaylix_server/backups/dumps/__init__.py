"""Dumps: BACKUP and RESTORE, their transfer to and from clients, disk space and retention."""
