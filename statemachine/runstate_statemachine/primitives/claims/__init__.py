"""Claims: named locks with leases and fencing tokens."""
