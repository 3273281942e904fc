"""The clients and the operator that use a simulated cluster."""
