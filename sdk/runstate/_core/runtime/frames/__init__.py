"""Read stack frames and tasks, to learn who holds a lease and who waits for whom."""
