"""Organizations, spaces, API keys and plans."""
