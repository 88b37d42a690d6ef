"""The dialect of PostgreSQL, and of databases that run its SQL."""
