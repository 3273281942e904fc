"""Request decoding and validation."""
