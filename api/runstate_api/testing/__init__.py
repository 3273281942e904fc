"""An in-memory server with a virtual clock."""
