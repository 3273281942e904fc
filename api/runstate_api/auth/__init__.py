"""Authentication, authorization and API rate limits."""
