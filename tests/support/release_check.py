"""Runs the parts of `make release-check` that have not yet passed on the same code.

The code is the same if all these are:

- the files of the working tree. Markdown counts, because tests type the manual's commands, and the
  package contains it;
- the files of the last commit, from which the package is built;
- the variables that narrow a part, as `SEEDS=5` does.
"""

import hashlib
import os
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.working_tree import GitError, digest_files, git

RECORDS = "build/release-check"
CI = ".ci/run"
# These also act from the environment. Those of make's command line are all in MAKEFLAGS.
_VARIABLES = (
    "ARGS",
    "CASE",
    "HAPROXY",
    "PYTEST_ADDOPTS",
    "RELEASE",
    "SEED",
    "SEEDS",
    "STEPS",
    "TEST",
)
_say = partial(print, "release-check:", flush=True)


def _overrides() -> str:
    return f" {os.environ.get('MAKEFLAGS', '')}".partition(" -- ")[2]


def _records(root: Path) -> Path:
    """Return the directory that has a file for each part that has passed on the present code."""
    variables = [_overrides(), *(os.environ.get(name, "") for name in _VARIABLES)]
    code = (digest_files(root), git(root, "rev-parse", "HEAD^{tree}"), variables)
    return root / RECORDS / hashlib.sha256(ascii(code).encode()).hexdigest()[:16]


def _passes(root: Path, part: str) -> bool:
    command = [str(root / CI)] if part == CI else ["make", "--keep-going", "MINUTES=10", part]
    # Without make's options: --jobs would overload the labs, and --ignore-errors hide a failure.
    environment = os.environ | {"SHOAL_TEST_CI": "1", "MAKEFLAGS": f"-- {_overrides()}"}
    return subprocess.run(command, cwd=root, env=environment, check=False).returncode == 0


def check(targets: Sequence[str], root: Path = ROOT) -> int:
    """Run CI, and if that passes, each of `targets`. Return the exit code. Raises GitError."""
    records, parts = _records(root), [CI, *targets]
    records.mkdir(parents=True, exist_ok=True)
    passed = {part: records / Path(part).name for part in parts}
    for part in parts:
        if passed[part].exists():
            _say(f"skipping {part}, which has passed on this code")
            continue
        _say(f"running {part}")
        has_passed = _passes(root, part)
        if _records(root) != records:
            _say(f"the code has changed during {part}, so that does not count; see: git status")
            return 1
        if has_passed:
            passed[part].touch()
        elif part == CI:
            break
    if missing := [part for part in parts if not passed[part].exists()]:
        _say(f"not passed: {' '.join(missing)}; to go on with these, run: make release-check")
        return 1
    _say(f"all parts have passed; to run them again, delete {RECORDS}")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(check(sys.argv[1:]))
    except GitError as error:
        sys.exit(f"release-check: {error}")
    except KeyboardInterrupt:
        sys.exit("release-check: interrupted; to go on, run: make release-check")
