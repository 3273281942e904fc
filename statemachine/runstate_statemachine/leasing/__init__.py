"""Leases and FIFO wait queues, shared by the primitives."""
