"""The names of each baseline, in a JSON file named after its commit, and the code that lists those of this build."""
