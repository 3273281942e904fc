"""The chaos suite: inject seeded faults into real nodes and clients on one machine, and check the recorded history."""
