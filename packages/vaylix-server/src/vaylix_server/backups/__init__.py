"""The two kinds of backups: dumps that a client asks for, and the continuous backup."""
