"""A research service for many customers. `make service` runs it, and ops/docs/service.md explains it."""
