"""What every feature needs: the private loop, the transport, leases and the running work."""
