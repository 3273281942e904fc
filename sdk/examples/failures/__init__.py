"""A failure hook that undoes a job's work, in Python and TypeScript. See ops/docs/failures.md."""
