"""The handle of a job: its result, status, events, steps, stream and questions."""
