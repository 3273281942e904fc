"""`runstate space`: manage, export and import spaces."""
