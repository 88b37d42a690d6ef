"""What makes the server refuse valid requests: maintenance, memory and rate limits."""
