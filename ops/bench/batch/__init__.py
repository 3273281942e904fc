"""The part `batch`: an agent over many rows, against Curator, Inspect AI and DBOS."""
