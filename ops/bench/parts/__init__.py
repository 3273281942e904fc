"""The parts of `make bench`. Each module has a `figures` function and runs in its own process."""
