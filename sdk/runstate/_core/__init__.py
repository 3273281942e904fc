"""Internal: the operations shared by handles and decorators."""
