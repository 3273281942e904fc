"""What the handler of a durable job calls: `step`, `receive`, `ask` and `part`."""
