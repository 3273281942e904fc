"""Membership changes in the simulation: their invariants, an operator, random faults and directed scenarios."""
