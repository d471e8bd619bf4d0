"""Tests the system calls that some Pythons lack."""

import errno
import os
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from common import linux_calls


@pytest.mark.parametrize(("flags", "is_inherited"), [((), False), ((0,), True)])
def test_a_file_in_memory_is_closed_at_an_exec_by_default(flags, is_inherited):
    with open(linux_calls.memfd_create("name", *flags), "w+b") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:name")
        assert os.get_inheritable(file.fileno()) is is_inherited


def test_a_refused_call_raises_the_error_of_the_kernel():
    with pytest.raises(OSError, match="Invalid argument") as raised:
        linux_calls.memfd_create("name", 1 << 20)
    assert raised.value.errno == errno.EINVAL


def test_a_child_is_signalled_and_awaited_through_its_descriptor():
    with subprocess.Popen(["sleep", "60"]) as child:
        pidfd = linux_calls.pidfd_open(child.pid)
        linux_calls.pidfd_send_signal(pidfd, signal.SIGTERM)
        ended = os.waitid(linux_calls.P_PIDFD, pidfd, os.WEXITED | os.WNOWAIT)
    assert (ended.si_pid, ended.si_status) == (child.pid, signal.SIGTERM)
    with pytest.raises(ProcessLookupError):
        linux_calls.pidfd_send_signal(pidfd, signal.SIGTERM)
    os.close(pidfd)


def test_an_id_that_only_a_thread_has_is_no_process():
    with ThreadPoolExecutor(1) as pool:
        thread_id = pool.submit(threading.get_native_id).result()
        with pytest.raises(ProcessLookupError):
            linux_calls.pidfd_open(thread_id)


def test_a_range_is_copied_between_offsets_beyond_four_gigabytes(tmp_path):
    far = 5 << 30
    with (tmp_path / "source").open("w+b") as source, (tmp_path / "target").open("w+b") as target:
        os.pwrite(source.fileno(), b"abcdef", far)
        copied = linux_calls.copy_file_range(source.fileno(), target.fileno(), 9, far + 2, far + 1)
        assert (copied, os.pread(target.fileno(), 9, far)) == (4, b"\0cdef")
        assert (source.tell(), target.tell()) == (0, 0)
