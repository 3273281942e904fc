"""Connect a meter to the HTTP libraries that the clients of providers use."""
