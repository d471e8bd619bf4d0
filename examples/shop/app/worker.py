"""Confirms new orders in the background, and makes a gift card of each uploaded note."""

import logging
import signal
import textwrap

from storage import sql
from uploads import UPLOADS, store

CONFIRM = """
    WITH confirmed AS (
        UPDATE orders SET confirmed_at = now() WHERE confirmed_at IS NULL RETURNING id
    ) SELECT count(*) FROM confirmed
"""
CARD_WIDTH = 32


def make_cards() -> None:
    for note in UPLOADS.glob("*.note"):
        if not (card := note.with_suffix(".card")).exists():
            lines = textwrap.wrap(note.read_bytes().decode(errors="replace"), CARD_WIDTH)
            store(card, "".join(f"| {line:^{CARD_WIDTH}} |\n" for line in lines).encode())
            logging.info("made the card of order %s", note.stem)


if __name__ == "__main__":
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # so that a round is finished
    while not signal.sigtimedwait([signal.SIGTERM], 1):
        try:
            make_cards()
            if count := int(sql(CONFIRM)):
                logging.info("confirmed orders: %d", count)
        except OSError as error:  # the database may be moving; the next round tries again
            logging.warning("%s", error)
