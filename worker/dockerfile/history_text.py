"""Creates the texts for instructions in an image's history, as BuildKit does. Does no I/O."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from worker.dockerfile.image_config import Config, parse_exposed_ports
from worker.dockerfile.instructions import Copy

_HEALTH_FIELDS = ("Interval", "Timeout", "StartPeriod", "StartInterval")
_UNITS = (("h", 3600 * 10**9), ("m", 60 * 10**9))
_SECOND = 10**9


def format_config_step(name: str, told: str, after: Config) -> str:
    """Return the history's text for an instruction that changes image settings; "" for ONBUILD.

    `told`: the description of the instruction for the build cache. `after`: the image's settings
    after the instruction.
    """
    if name == "ONBUILD":
        return ""
    if name == "EXPOSE":
        found = [port for word in told.split()[1:] for port in parse_exposed_ports(word)]
        return f"EXPOSE [{' '.join(found)}]"
    if name == "HEALTHCHECK":
        return f"HEALTHCHECK {_health(after['Healthcheck'])}"
    return told


def format_arg(names: Iterable[str], declared: Mapping[str, str | None]) -> str:
    """Return the history's text for an ARG that declares `names`."""
    values = ((name, declared[name]) for name in names)
    return " ".join(["ARG", *(n if value is None else f"{n}={value}" for n, value in values)])


def format_run(words: Sequence[str], arguments: Mapping[str, str]) -> str:
    """Return the history's text for a RUN with the command `words` and these build arguments."""
    shown = [f"|{len(arguments)}", *(f"{name}={value}" for name, value in arguments.items())]
    return " ".join(["RUN", *(shown if arguments else ()), *words, "# buildkit"])


def format_copy(do: Copy) -> str:
    """Return the history's text for a COPY or ADD whose variables are filled in."""
    flags = ["--parents"] * do.parents
    given = (("chown", do.owner), ("chmod", do.mode))
    flags += [f"--{flag}={value}" for flag, value in given if value]
    inline = (f"<<{document.name}" for document in do.inline)
    name = "ADD" if do.add else "COPY"
    return " ".join([name, *flags, *do.sources, *inline, do.target, "# buildkit"])


def _health(check: Mapping[str, Any]) -> str:
    """Return a health check's settings as text, in the form in which Go prints a struct."""
    times = " ".join(
        f"{field}:{format_go_duration(check.get(field, 0))}" for field in _HEALTH_FIELDS
    )
    return f"{{Test:[{' '.join(check['Test'])}] {times} Retries:{check.get('Retries', 0)}}}"


def format_go_duration(nanoseconds: int) -> str:
    """Return a duration as Go prints it: 1m30s, 1.5s, 20ms."""
    if 0 < nanoseconds < _SECOND:
        return f"{_decimal(nanoseconds / 10**6)}ms"
    text, left = "", nanoseconds
    for unit, size in _UNITS:
        count, left = divmod(left, size)
        text += f"{count}{unit}" if count or text else ""
    return f"{text}{_decimal(left / _SECOND)}s"


def _decimal(number: float) -> str:
    return f"{number:.9f}".rstrip("0").rstrip(".")
