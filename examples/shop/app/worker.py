"""Confirms new orders in the background. A real shop would send a mail for each."""

import logging
import signal

from storage import sql

CONFIRM = """
    WITH confirmed AS (
        UPDATE orders SET confirmed_at = now() WHERE confirmed_at IS NULL RETURNING id
    ) SELECT count(*) FROM confirmed
"""

if __name__ == "__main__":
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # so that a round is finished
    while not signal.sigtimedwait([signal.SIGTERM], 1):
        try:
            if count := int(sql(CONFIRM)):
                logging.info("confirmed orders: %d", count)
        except OSError as error:  # the database may be moving; the next round tries again
            logging.warning("%s", error)
