"""Budgets: shared spending limits with reservations."""
