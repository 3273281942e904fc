"""Internal: protocol steps shared by handles and verbs."""
