"""Convert arguments and results to JSON and back, and keep large ones in a payload store."""
