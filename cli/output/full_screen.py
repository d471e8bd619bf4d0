"""Uses the whole terminal for a view that changes, such as `shoal top`."""

import contextlib
import os
import selectors
import shutil
import signal
import sys
import termios
import tty
from collections.abc import Iterator

from cli.output.sanitize_terminal import print_unfiltered

# Switch to the terminal's second screen, hide the cursor, and cut long lines. `_END` undoes this.
_BEGIN = "\033[?1049h\033[?25l\033[?7l"
_END = "\033[?7h\033[?25h\033[?1049l"


class Screen:
    """The terminal while `shoal` uses all of it. Each change draws the whole screen again."""

    def __init__(self, woken: int) -> None:
        """Create the screen. The pipe `woken` becomes readable when the terminal's size changes."""
        self._woken = woken

    def draw(self, lines: list[str], footer: str) -> None:
        """Show as many of `lines` as fit, and `footer` below them."""
        width, height = shutil.get_terminal_size()
        room = height - 1
        if len(lines) > room:
            lines = [*lines[: room - 1], f"… {len(lines) - room + 1} more lines"]
        shown = [*lines, *[""] * (room - len(lines))]
        # To avoid flicker, overwrite the old lines, and clear only the end of each line.
        body = "".join(f"{line}\033[K\r\n" for line in shown)
        print_unfiltered(f"\033[H{body}\033[7m{footer[:width].ljust(width)}\033[0m", nl=False)

    def read_key(self, timeout_s: float) -> str:
        """Return the pressed key, or "" after `timeout_s` or a change of the terminal's size."""
        with selectors.DefaultSelector() as selector:
            selector.register(sys.stdin.fileno(), selectors.EVENT_READ)
            selector.register(self._woken, selectors.EVENT_READ)
            for key, _ in selector.select(timeout_s):
                if key.fd == self._woken:
                    os.read(self._woken, 4096)
                else:
                    # If the terminal was closed, `read` returns no bytes. Treat this as the key q.
                    return os.read(key.fd, 16).decode(errors="replace") or "q"
        return ""


@contextlib.contextmanager
def alternate_screen() -> Iterator[Screen]:
    """Use the terminal's second screen within this context, without echo and cursor."""
    before = termios.tcgetattr(sys.stdin)
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)
    old = signal.signal(signal.SIGWINCH, lambda *_: None)
    signal.set_wakeup_fd(write_end, warn_on_full_buffer=False)
    ended = signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        tty.setcbreak(sys.stdin, termios.TCSADRAIN)
        print_unfiltered(_BEGIN, nl=False)
        yield Screen(read_end)
    finally:
        print_unfiltered(_END, nl=False)
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGWINCH, old)
        signal.signal(signal.SIGTERM, ended)
        os.close(read_end)
        os.close(write_end)
