"""Process support and the interfaces to disk, network and clocks."""
