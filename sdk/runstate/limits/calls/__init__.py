"""The machinery that runs a verb around a function call, a `with` block or a stream."""
