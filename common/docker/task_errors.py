"""Words the error of a task for people. Docker's clients expect its own words in the API."""

import re

_PLAIN_WORDS = {
    r"task: non-zero exit \((\d+)\)": r"exited with code \1",
    r"task: unhealthy container": "failed its health check",
    r"task: container failed": "its container failed",
    r"task: ": "",
}


def in_plain_words(error: str) -> str:
    """Replace Docker's prefix of `error`, such as "task: non-zero exit (1)", by plain words."""
    for pattern, words in _PLAIN_WORDS.items():
        # matches text: Docker's
        if beginning := re.match(pattern, error):
            return beginning.expand(words) + error[beginning.end() :]
    return error
