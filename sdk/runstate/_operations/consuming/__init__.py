"""The requests of a consumer, which receives and completes many deliveries at a time. For the private loop only."""
