"""The histories of durable jobs. DESIGN.md explains how a handler replays one."""
