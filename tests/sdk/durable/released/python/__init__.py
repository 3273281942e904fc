"""The Python program of the next archive. It runs from a flat copy, so its modules import each other by bare names."""
