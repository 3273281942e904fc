"""The cost of one request of the example service in sdk/examples/service."""
