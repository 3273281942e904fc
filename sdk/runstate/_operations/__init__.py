"""Internal: protocol steps shared by handles and decorators."""
