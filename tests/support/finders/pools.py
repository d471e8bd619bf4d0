"""Runs the seeds of a finder in several processes."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor


def forked_pool(processes: int) -> ProcessPoolExecutor:
    """Since Python 3.14, a pool's processes would otherwise lack the functions of `__main__`."""
    return ProcessPoolExecutor(processes, multiprocessing.get_context("fork"))
