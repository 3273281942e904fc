"""Generators for the reference pages in ops/docs, and the configuration of the documentation site."""
