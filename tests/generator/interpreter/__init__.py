"""The Python worker, whose handlers interpret generated programs."""
