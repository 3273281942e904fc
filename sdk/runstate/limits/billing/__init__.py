"""The `budget` verb, and the holds that reserve money, quota units and pool slots together."""
