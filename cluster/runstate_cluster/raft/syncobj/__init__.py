"""The PySyncObj adapter. Start with DESIGN.md in this directory, then `consensus.py`."""
