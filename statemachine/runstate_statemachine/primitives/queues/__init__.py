"""Queues: at-least-once delivery of messages and tasks."""
