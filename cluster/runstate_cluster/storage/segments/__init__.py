"""Segments: finished records that are stored together in the snapshot file, and read from there instead of memory."""
