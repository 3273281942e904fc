"""The cases of each interface. They use only the documented API, so they also run with another checkout."""
