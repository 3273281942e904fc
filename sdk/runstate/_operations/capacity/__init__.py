"""Take pool slots and quota units."""
