"""Applies the files of migrations/ that the database does not have yet, ordered by name."""

import logging
import sys
from pathlib import Path

from storage import sql


def apply(path: Path) -> None:
    """Apply a file and record its name in one transaction, so that none is left half done."""
    name = path.stem.replace("'", "''")
    # While a statement waits for the lock of a table, the app's queries wait behind it.
    sql(f"""
        SET LOCAL lock_timeout = '5s';
        INSERT INTO migrations VALUES ('{name}');
        {path.read_text()}
        ; SELECT 1
    """)


if __name__ == "__main__":
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    sql("""
        SET LOCAL client_min_messages = warning;
        CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY);
        SELECT 1
    """)
    for path in sorted(Path(__file__).with_name("migrations").glob("*.sql")):
        if sql("SELECT count(*) FROM migrations WHERE name = $1", path.stem) == "0":
            try:
                apply(path)
            except OSError as error:
                sys.exit(f"{path.name}: {error}")
            logging.info("applied %s", path.name)
    logging.info("the database is up to date")
