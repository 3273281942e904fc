"""Pools: counting semaphores with leases."""
