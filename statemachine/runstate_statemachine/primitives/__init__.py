"""The coordination primitives, one package each."""
