"""A research service that is built from `once`, `gather` and `RetryLater`."""
