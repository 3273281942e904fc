"""Read-only queries for the console, the CLI and metrics."""
