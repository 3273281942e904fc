"""The streams of jobs: their parts, their readers, and the formats for browsers and chat libraries."""
