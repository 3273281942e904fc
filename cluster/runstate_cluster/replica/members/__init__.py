"""Track the members' progress, connect to them, and change them."""
