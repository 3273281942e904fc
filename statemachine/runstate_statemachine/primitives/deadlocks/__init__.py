"""Deadlock detection: reports of blocked leases, and the search for cycles among them."""
