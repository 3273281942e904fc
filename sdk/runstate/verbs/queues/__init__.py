"""Job queues: their definition, producers and workers."""

from runstate.verbs.queues.queue import Queue

__all__ = ["Queue"]
