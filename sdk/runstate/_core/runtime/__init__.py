"""Internal: the event loop, threads, clocks and call identity."""
