"""Read tasks, with what they wait for and their families."""
