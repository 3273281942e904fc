"""The call or job that is running: its context, its delivery, its bills, and what its errors cost."""
