"""Notice in a first run what a replay could not repeat, and explain a replay that is stuck."""
