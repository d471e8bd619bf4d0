"""The init process for `--init`: forwards signals, reaps orphans, and exits with its child's code.

On x86-64, it is a program of about 300 bytes, which is created here and executed from memory. It
needs about 20 KB in each container. On other machines, and if the kernel refuses that program, it
is a forked Python interpreter, which needs 2.5 MB.
"""

import contextlib
import os
import signal
import struct
import sys

from common import linux_calls
from worker.runtime import syscalls as sc

_BASE = 0x400000
_HEADERS = 64 + 56  # size of the headers of an ELF file with one segment
_NAME = b"shoal-init\0"
_MFD_EXEC = 0x10


def build_init_binary(child: int, busy: int) -> bytes:
    """Return the ELF file of an init process for x86-64. Does no I/O.

    `child` is the pid of the init process's child. The process that executes the file must block
    all signals. The program closes the descriptor `busy` after it has set its own name.
    """
    data = b"\xff" * 8 + _NAME  # the set of all signals, and the name that ps shows
    mask = _BASE + _HEADERS
    name = mask + 8
    code = _Code()
    code.add("b8 9d000000")  # mov $157, %eax  # prctl(PR_SET_NAME, name)
    code.add("bf 0f000000")  # mov $15, %edi
    code.add("be", name)  # mov $name, %esi
    code.add("0f 05")  # syscall
    code.add("b8 03000000")  # mov $3, %eax  # close(busy)
    code.add("bf", busy)  # mov $busy, %edi
    code.add("0f 05")  # syscall
    code.label("loop")  # loop:  # wait for the next signal
    code.add("b8 80000000")  # mov $128, %eax  # rt_sigtimedwait(mask, 0, 0, 8)
    code.add("bf", mask)  # mov $mask, %edi
    code.add("31 f6")  # xor %esi, %esi
    code.add("31 d2")  # xor %edx, %edx
    code.add("41 ba 08000000")  # mov $8, %r10d
    code.add("0f 05")  # syscall
    code.add("85 c0")  # test %eax, %eax
    code.jump("78", "loop")  # js loop  # interrupted
    code.add("83 f8 11")  # cmp $17, %eax
    code.jump("75", "forward")  # jne forward  # not SIGCHLD
    code.label("reap")  # reap:  # collect the processes that have ended
    code.add("b8 3d000000")  # mov $61, %eax  # wait4(-1, rsp - 16, WNOHANG, 0)
    code.add("48 c7 c7 ffffffff")  # mov $-1, %rdi
    code.add("48 8d 74 24 f0")  # lea -16(%rsp), %rsi
    code.add("ba 01000000")  # mov $1, %edx
    code.add("45 31 d2")  # xor %r10d, %r10d
    code.add("0f 05")  # syscall
    code.add("85 c0")  # test %eax, %eax
    code.jump("7e", "loop")  # jle loop  # no other process has ended
    code.add("3d", child)  # cmp $child, %eax
    code.jump("75", "reap")  # jne reap  # an orphan
    code.add("8b 44 24 f0")  # mov -16(%rsp), %eax
    code.add("89 c7")  # mov %eax, %edi
    code.add("83 e7 7f")  # and $127, %edi
    code.jump("74", "exited")  # je exited
    code.add("81 c7 80000000")  # add $128, %edi  # killed: 128 and the signal
    code.jump("eb", "leave")  # jmp leave
    code.label("exited")  # exited:  # return the child's exit code
    code.add("0f b6 fc")  # movzbl %ah, %edi
    code.label("leave")  # leave:  # end with the code in %edi
    code.add("b8 e7000000")  # mov $231, %eax  # exit_group(code)
    code.add("0f 05")  # syscall
    code.label("forward")  # forward:  # send the signal to the child
    code.add("89 c6")  # mov %eax, %esi
    code.add("bf", child)  # mov $child, %edi
    code.add("b8 3e000000")  # mov $62, %eax  # kill(child, signal)
    code.add("0f 05")  # syscall
    code.jump("eb", "loop")  # jmp loop
    body = data + code.bytes()
    size = _HEADERS + len(body)
    header = struct.pack(
        "<16sHHIQQQIHHHHHH",
        b"\x7fELF\x02\x01\x01".ljust(16, b"\0"),
        2, 62, 1, mask + len(data), 64, 0, 0, 64, 56, 1, 0, 0, 0,
    )  # fmt: skip
    segment = struct.pack("<IIQQQQQQ", 1, 5, 0, _BASE, _BASE, size, size, 0x1000)
    return header + segment + body


class _Code:
    """Collects machine code, and resolves short jumps to labels."""

    def __init__(self) -> None:
        self._code = bytearray()
        self._labels: dict[str, int] = {}
        self._jumps: list[tuple[int, str]] = []

    def add(self, *parts: str | int) -> "_Code":
        """Append bytes: strings are hexadecimal, a number takes four bytes."""
        for part in parts:
            self._code += bytes.fromhex(part) if isinstance(part, str) else struct.pack("<I", part)
        return self

    def jump(self, opcode: str, label: str) -> None:
        self.add(opcode, "00")
        self._jumps.append((len(self._code), label))

    def label(self, name: str) -> None:
        self._labels[name] = len(self._code)

    def bytes(self) -> bytes:
        for end, label in self._jumps:
            self._code[end - 1 : end] = struct.pack("b", self._labels[label] - end)
        return bytes(self._code)


def become_init(tty: bool, environment: dict[str, str], held: tuple[int, ...]) -> None:
    """Fork, and return in the child. The calling process becomes the init process.

    The child first waits until the init process is ready. `held` are all open descriptors after
    stderr; they must close at an exec.
    """
    sc.prctl(sc.PR_SET_DUMPABLE, 0)
    if os.getpid() != 1:  # in a shared pid namespace, orphans would go to another process
        sc.prctl(sc.PR_SET_CHILD_SUBREAPER, 1)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    ready, busy = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(busy)
        os.read(ready, 1)
        os.close(ready)
        os.setpgid(0, 0)
        if tty:
            with contextlib.suppress(OSError):
                os.tcsetpgrp(0, os.getpid())
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        return
    with contextlib.suppress(OSError):
        if os.uname().machine == "x86_64" and sys.maxsize > 1 << 32:
            _execute(build_init_binary(child, busy), busy, environment)
    _serve(child, (*held, ready, busy))


def _execute(file: bytes, kept: int, environment: dict[str, str]) -> None:
    """Execute a program from memory, without a file on the disk. Raises OSError.

    `file` is the content of the program's ELF file. Only stdio and the descriptor `kept` stay open.
    Cron jobs use /proc/1 to get the container's variables, and to write to its log.
    """
    try:
        fd = linux_calls.memfd_create("shoal-init", linux_calls.MFD_CLOEXEC | _MFD_EXEC)
    except OSError:  # kernels before 6.3 do not know this flag
        fd = linux_calls.memfd_create("shoal-init", linux_calls.MFD_CLOEXEC)
    os.write(fd, file)
    # The kernel executes no file that is open for writing.
    copy = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
    os.close(fd)
    os.set_inheritable(kept, True)
    os.execve(copy, ["shoal-init"], environment)


def _serve(child: int, held: tuple[int, ...]) -> None:
    sc.set_process_name("shoal-init")
    for fd in held:
        os.close(fd)
    waited = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
    while True:
        number = signal.sigwait(waited)
        if number != signal.SIGCHLD:
            with contextlib.suppress(OSError):
                os.kill(child, number)
            continue
        with contextlib.suppress(ChildProcessError):
            while (reaped := os.waitpid(-1, os.WNOHANG)) != (0, 0):
                if reaped[0] == child:
                    status = os.waitstatus_to_exitcode(reaped[1])
                    os._exit(status if status >= 0 else 128 - status)
