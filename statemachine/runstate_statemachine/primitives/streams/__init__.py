"""The text that a job and its sub-agents stream to readers."""
