"""Connection settings and HTTP clients for the commands."""
