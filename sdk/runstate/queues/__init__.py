"""Job queues: their definition, producers and workers."""
