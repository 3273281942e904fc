"""Programs that run with a released client, each in its own process. They are never imported.

Each module's docstring starts with the client versions that it supports.
"""
