"""Prints the help of `shoal` without click, whose import would take most of the time.

A test compares the text with click's.
"""

import os
import sys

from cli.command_table import SECTIONS, SHORT_FORMS, START

_COLUMNS = 80  # click's text is the same in all terminals that have at least as many
_OPTIONS = f"""\
Usage: shoal [OPTIONS] COMMAND [ARGS]...

  Run containers on a cluster of machines.

  {START}

Options:
  -v, --version     Show the version and exit.
  -H, --host URL    Daemon to connect to: unix://PATH, tcp://HOST:PORT or
                    ssh://[USER@]HOST, or several managers with commas
                    (default: SHOAL_HOST, DOCKER_HOST, or the daemon of this
                    machine).
  --tlsverify       Use TLS with certificates on both sides for a tcp://
                    daemon (default: DOCKER_TLS_VERIFY).
  --tlscacert FILE  CA certificate that signed the daemon's certificate.
  --tlscert FILE    Certificate of this client.
  --tlskey FILE     Private key of --tlscert.
  -h, --help        Show this message and exit.
"""


def print_if_requested() -> bool:
    """Print the help if the arguments ask for it. Return False if that is left to click."""
    if sys.argv[1:] not in (["--help"], ["-h"], ["help"]) or _is_narrow():
        return False
    data = _text().encode()
    try:
        while data:
            data = data[os.write(1, data) :]
    except OSError:  # `cli.main` knows how to report it
        return False
    return True


def _is_narrow() -> bool:
    if "COLUMNS" in os.environ:
        return not os.environ["COLUMNS"].isdecimal() or int(os.environ["COLUMNS"]) < _COLUMNS
    return os.isatty(1) and os.get_terminal_size(1).columns < _COLUMNS


def _text() -> str:
    import textwrap  # imported here, because all other commands import this module, too

    sections = "".join(_section(heading, commands) for heading, commands in SECTIONS.items())
    short = textwrap.indent(textwrap.fill(", ".join(SHORT_FORMS), _COLUMNS - 4), "  ")
    return (
        f"{_OPTIONS}\n{sections}"
        f"Short forms of commands in `shoal container` and `shoal image`:\n{short}\n"
    )


def _section(heading: str, commands: dict[str, tuple[str, str]]) -> str:
    width = max(map(len, commands))
    rows = "".join(f"  {name:{width}}  {text}\n" for name, (_, text) in commands.items())
    return f"{heading}:\n{rows}\n"
