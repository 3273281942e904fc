"""HTTP load generators that run as separate processes and record every request and response."""
