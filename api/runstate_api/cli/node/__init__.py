"""Commands that run on a node's machine."""
