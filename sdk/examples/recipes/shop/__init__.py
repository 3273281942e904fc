"""A Django app that sends a job after a transaction, and loses none in an outage. See ops/docs/workers.md.

Add `shop` to `INSTALLED_APPS`, make and apply its migration, and start a worker with `python manage.py worker`.
"""
