"""The names of the last release, in `names.json`, and the code that lists those of this build."""
