"""Commands that change a space's work and limits, using an API key."""
