"""Fault injection: the registry, and the faults of processes, the network, disks and clocks."""
