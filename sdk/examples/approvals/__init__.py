"""Recipes for approvals, in Python and TypeScript. See ops/docs/messages.md."""
