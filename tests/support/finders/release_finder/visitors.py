"""Visitors who load a page with its files, or add a job and wait for it. None tries twice."""

import base64
import contextlib
import http.client
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from lab.api import patience
from lab.routes import Answer, ask
from tests.support.finders.release_finder.facts import Visit
from tests.support.finders.release_finder.job_queue import JobQueue
from tests.support.finders.release_finder.stack import LOGIN, Stack

_PATIENCE_S = 15
_READING_S = 2  # between a page and its script, so that a switch of releases can come between them
_HEADERS = {
    "Authorization": f"Basic {base64.b64encode(LOGIN.encode()).decode()}",
    "Cookie": "session=ann",
}


def load_page(stack: Stack, address: str) -> Visit:
    """Load the page from the node at `address`, at once its stylesheet, and later its script."""

    def get(path: str) -> Answer:
        target = (address, stack.public_port)
        try:
            with socket.create_connection(target, _PATIENCE_S * patience()) as connection:
                return ask(connection, stack.host + path, _HEADERS)
        except (OSError, http.client.HTTPException) as error:
            return Answer(0, repr(error), "")

    began_s = time.monotonic()
    page = get(stack.case.path)
    if page.location:
        page = get(page.location)
    source = re.search(r'href="(.+?)".*src="(.+?)".*(release (\d))', page.text, re.DOTALL)
    if source is None or page.status != 200:
        time.sleep(_READING_S)
        if page.status == 0:
            return Visit(began_s, error=f"{page.text} at {address}")
        return Visit(began_s, page.status, int(source[4]) if source else 0)
    stylesheet, script, content, release = source.groups()
    files = {"stylesheet": get(stylesheet)}
    time.sleep(_READING_S)
    files["script"] = get(script)
    failed_files = tuple(
        f"{name} with status {answer.status}"
        for name, answer in files.items()
        if (answer.status, answer.text.strip()) != (200, content)
    )
    return Visit(began_s, page.status, int(release), failed_files)


def wait_for_job(queue: JobQueue) -> Visit:
    """Add a job, and wait until the workers have emptied the queue up to it."""
    began_s = time.monotonic()
    try:
        release = queue.add_job().result(_PATIENCE_S * patience())
    except TimeoutError:
        return Visit(began_s, error="the job is not done")
    time.sleep(_READING_S)
    return Visit(began_s, 200, release)


@contextlib.contextmanager
def visiting(visitors: Sequence[Callable[[], Visit]]) -> Iterator[list[Visit]]:
    """Let each visitor come again and again. Yields the list to which their visits are added."""
    visits: list[Visit] = []
    stop = threading.Event()

    def repeat(turn: int) -> None:
        stop.wait(_READING_S * turn / len(visitors))
        while not stop.is_set():
            visits.append(visitors[turn]())

    with ThreadPoolExecutor(len(visitors)) as threads:
        loops = [threads.submit(repeat, turn) for turn in range(len(visitors))]
        try:
            yield visits
        finally:
            stop.set()
    for loop in loops:
        loop.result()
