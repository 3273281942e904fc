"""The part `jobs`: runstate's Python SDK against Celery, procrastinate and DBOS."""
