"""A folder for PYTHONPATH. See `chaos.harness.garbage`."""
