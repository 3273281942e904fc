"""Wait for the cluster with long polls, and end the waits that can never return."""
