"""Calls: begin and end the work of several stacked decorators, with one log operation each. There are no records."""
