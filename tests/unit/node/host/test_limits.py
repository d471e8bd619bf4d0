"""Checks that the daemon raises its limit of open files, and remembers the original one."""

import subprocess
import sys

_SCRIPT = """
import resource
from node.host.daemon_limits import raise_nofile_limit
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (hard // 2, hard))
before = raise_nofile_limit()
print(before == hard // 2, resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard))
"""


def test_the_limit_of_open_files_is_raised_and_the_old_limit_returned() -> None:
    done = subprocess.run([sys.executable, "-c", _SCRIPT], capture_output=True, check=True)
    assert done.stdout.split() == [b"True", b"True"]
