"""The public side of streams: parts of your own, the pieces that readers get, and server-sent events."""
