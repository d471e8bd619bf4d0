"""Tests running other programs."""

import os
import resource

from common import subprocesses


def test_input_output_errors_and_exit_code_are_passed_on() -> None:
    text = "line\n" * 100_000  # more than a pipe holds
    done = subprocesses.run_text(["sh", "-c", r"cat; printf 'bad \377' >&2; exit 3"], 60, text)
    assert (done.returncode, done.stdout, done.stderr) == (3, text, "bad \ufffd")


def test_no_descriptor_stays_open_at_the_limit_of_open_files() -> None:
    before, limits = os.listdir("/proc/self/fd"), resource.getrlimit(resource.RLIMIT_NOFILE)
    for most in range(max(map(int, before)) + 20):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, limits[1]))
        try:
            subprocesses.run(["true"], 60)
            break
        except OSError:
            pass
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert set(os.listdir("/proc/self/fd")) <= set(before)
