"""The state that one client's handles and verbs share: its connections, leases and retries."""
