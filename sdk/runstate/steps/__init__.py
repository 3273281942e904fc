"""The verbs that the handler of a durable job calls."""
