"""The simulated machines, network and time, and the checks that run on them."""
