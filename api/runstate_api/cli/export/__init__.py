"""Export a space to a file, and import it into another."""
