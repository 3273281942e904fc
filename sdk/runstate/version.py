"""The version of the server and the SDK, which are released together.

This is its only definition. Builds read it from here, and `make generate` copies it to the files that need it.
"""

__version__ = "0.7.0"
