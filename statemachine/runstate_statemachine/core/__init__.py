"""What every operation uses: declarations, the apply context and events."""
