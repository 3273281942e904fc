"""The PySyncObj adapter. Start with `consensus.py`; the section "PySyncObj" of cluster/DESIGN.md has the overview."""
