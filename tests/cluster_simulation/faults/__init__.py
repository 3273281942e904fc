"""The faults that the simulation injects."""
