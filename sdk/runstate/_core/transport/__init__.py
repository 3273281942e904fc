"""HTTP, retries and failover."""
