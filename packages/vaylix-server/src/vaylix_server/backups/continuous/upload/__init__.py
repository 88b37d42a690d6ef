"""What a running node does for its backup: uploads, backfills and retention."""
