"""The waits of a durable job for other jobs. `DESIGN.md` says what a replay learns about them."""
