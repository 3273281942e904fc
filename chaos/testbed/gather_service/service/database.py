"""The service's own records. SQLite stands for the database that your web servers and workers share."""

import os
import sqlite3
from contextlib import closing
from typing import Any

SCHEMA = "CREATE TABLE IF NOT EXISTS requests (customer, id, run, job, approved, PRIMARY KEY (customer, id))"


def query(sql: str, *values: str) -> Any:
    """Run a statement, and return its first row or None."""
    with closing(sqlite3.connect(os.environ.get("SERVICE_DATABASE", "service.db"))) as db, db:
        return db.execute(SCHEMA).execute(sql, values).fetchone()
