"""What a history stores, and which record answers a call."""
