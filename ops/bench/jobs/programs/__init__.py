"""A caller and a worker for each system, written as that system's users would write them."""
