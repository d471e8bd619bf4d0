"""Starts the program `shoal` of the wheel and of the Debian package, as cheaply as possible."""

import gc

from cli import main_help


def main() -> None:
    # Imports make many objects and little garbage. Looking for it, during the imports and again at
    # exit, would take a fifth of a short command's time.
    gc.set_threshold(50_000)
    try:
        if not main_help.print_if_requested():
            from cli.main import main as run
            from cli.process_exit import run_and_exit

            run_and_exit(run)
    finally:
        gc.freeze()
