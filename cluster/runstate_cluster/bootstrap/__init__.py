"""The three ways to create a cluster: from nothing, from a backup, or from a surviving replica."""
