"""The cost of one request of the service in chaos/testbed/gather_service."""
