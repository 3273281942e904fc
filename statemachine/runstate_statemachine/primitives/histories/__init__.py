"""The histories of durable jobs."""
