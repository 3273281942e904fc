"""The HTTP API of a node, the web console and the `runstate` command."""
