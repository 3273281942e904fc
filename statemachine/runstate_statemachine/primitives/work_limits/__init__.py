"""Work limits: concurrency limits for the tasks of a run."""
