"""The HTTP server: connections, requests, responses and routing."""
