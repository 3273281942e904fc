"""The language of generated programs: how they are drawn, enumerated, written and read."""
