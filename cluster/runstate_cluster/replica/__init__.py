"""The Raft loop and the components that it drives."""
