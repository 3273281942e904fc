"""Record the model calls of a durable job, and replay them."""
