"""Tests how the command's process ends."""

import os
import subprocess
import sys

import pytest

# This handler stands for that of OpenSSL, which crashes only if a thread ends at the same moment.
FATAL_HANDLER = """
import ctypes, runpy
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.abort, None, None)
"""
PROGRAMS = {
    "installed": "import shoal; shoal.shoal()",
    "module": "runpy.run_module('cli.main', run_name='__main__')",
}
UNFINISHED = """
import atexit, sys, threading
from cli.process_exit import run_and_exit

def late():
    threading.main_thread().join()
    print("thread")

def main():
    atexit.register(print, "handler")
    threading.Thread(target=late).start()
    print("main")
    {ending}

run_and_exit(main)
"""


def run(program, *words, stdout=subprocess.PIPE):
    return subprocess.run(
        [sys.executable, "-c", program, *words],
        stdout=stdout,
        stderr=subprocess.PIPE,
        env=os.environ | {"PYTHONUNBUFFERED": ""},
        text=True,
        check=False,
    )


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize(("word", "code"), [("--version", 0), ("absent", 2)])
def test_no_exit_handler_of_a_c_library_runs(program, word, code):
    done = run(FATAL_HANDLER + PROGRAMS[program], word)
    assert done.returncode == code, done.stderr


@pytest.mark.parametrize(
    ("ending", "code", "error"),
    [
        ("sys.exit(0)", 0, ""),
        ("sys.exit(3)", 3, ""),
        ("sys.exit('why')", 1, "why"),
        ("raise KeyError('why')", 1, "KeyError: 'why'"),
    ],
)
def test_threads_handlers_and_output_are_finished(ending, code, error):
    done = run(UNFINISHED.format(ending=ending))
    assert (done.returncode, done.stdout.split()) == (code, ["main", "thread", "handler"])
    assert done.stderr.strip().rpartition("\n")[2] == error


def test_output_that_cannot_be_written_is_no_success():
    with open("/dev/full", "w") as full:
        done = run(UNFINISHED.format(ending="sys.exit(0)"), stdout=full)
    assert done.returncode != 0
    assert "No space left on device" in done.stderr
