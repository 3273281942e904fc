"""Programs that the tests run in child processes."""
