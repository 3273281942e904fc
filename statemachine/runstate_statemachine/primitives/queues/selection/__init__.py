"""Choose the message that a worker gets next."""
