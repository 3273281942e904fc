"""The programs of ops/docs/recipes.md, workers.md and values.md. Each stands alone."""
