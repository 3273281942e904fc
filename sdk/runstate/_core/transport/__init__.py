"""Internal: HTTP, retries and failover."""
