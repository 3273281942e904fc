"""What one attempt knows of itself and of its routines."""
