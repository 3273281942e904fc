"""The Prometheus export."""
