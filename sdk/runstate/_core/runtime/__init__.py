"""The private event loop, threads, signals and clocks."""
