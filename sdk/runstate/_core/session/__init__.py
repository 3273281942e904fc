"""Internal: the state that the handles of one client share."""
