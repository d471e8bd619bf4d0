"""Writes log lines with key=value pairs. Fields can be set for a whole asyncio task.

    with log.fields(node=node_id):
        group.create_task(...)      # all log lines of this task have node=…

The message is usually a constant text. Then values are passed as fields or as `extra`.
"""

import codecs
import contextlib
import contextvars
import datetime as dt
import logging
import sys
from collections.abc import Iterator
from typing import TextIO

from common.errors import Invalid
from common.redaction import redact_credentials

# Load the codec now, because the log must also work when no file can be opened any more.
_ESCAPES = codecs.lookup("unicode_escape").name
LEVELS = ("debug", "info", "warning", "error")

_fields: contextvars.ContextVar[tuple[tuple[str, object], ...]] = contextvars.ContextVar(
    "log_fields", default=()
)
_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


@contextlib.contextmanager
def log_context(**values: object) -> Iterator[None]:
    """Add `values` to each log line of this block, and of the asyncio tasks created in it."""
    token = _fields.set(_fields.get() + tuple(values.items()))
    try:
        yield
    finally:
        _fields.reset(token)


class KeyValueFormatter(logging.Formatter):
    """Formats each log record as one line: `time=… level=… part=… msg="…" key=value …`."""

    def format(self, record: logging.LogRecord) -> str:
        moment = dt.datetime.fromtimestamp(record.created, dt.UTC)
        pairs: dict[str, object] = {
            "time": moment.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "part": record.name,
            "msg": record.getMessage(),
        }
        pairs |= dict(_fields.get())
        pairs |= {key: value for key, value in vars(record).items() if key not in _STANDARD}
        if record.exc_info:
            pairs["trace"] = self.formatException(record.exc_info)
        return " ".join(
            f"{key}={quote_log_value(redact_credentials(value))}" for key, value in pairs.items()
        )


def quote_log_value(value: object) -> str:
    """Return `value` as text for a log line.

    The text gets quotes if it is empty, or has a space, a ", a = or an unprintable character.
    """
    text = str(value)
    if text and all(char.isprintable() and char not in ' "=' for char in text):
        return text
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{"".join(_visible(char) for char in escaped)}"'


def _visible(char: str) -> str:
    return char if char.isprintable() else char.encode(_ESCAPES).decode()


def shorten_bad_http_log(record: logging.LogRecord) -> bool:
    """Shorten a log record about a client that sent data other than HTTP, and lower its level.

    This is a logging filter that drops no records.
    """
    error = record.exc_info[1] if record.exc_info else None
    if error is not None and type(error).__module__ == "aiohttp.http_exceptions":
        _shorten(record, "a client sent data that is not HTTP", error)
    return True


def shorten_disconnect_log(record: logging.LogRecord) -> bool:
    """Shorten a log record about a request whose connection broke, and lower its level.

    This is a logging filter that drops no records.
    """
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, ConnectionError):
        _shorten(record, "a connection ended during a request", error)
    return True


def shorten_handshake_log(record: logging.LogRecord) -> bool:
    """Shorten uvloop's record about a TLS connection that timed out in its handshake.

    If `create_connection` is cancelled just after it has sent the ClientHello, uvloop closes the
    socket without telling its TLS layer. A process that was stalled may have read the server's
    reply by then, so the TLS layer answers on the closed socket. Nobody uses this connection.

    This is a logging filter that drops no records.
    """
    error = record.exc_info[1] if record.exc_info else None
    # matches text: uvloop's
    is_closed = isinstance(error, RuntimeError) and str(error).endswith("the handler is closed")
    if error and is_closed and str(record.msg).startswith("Fatal error on SSL protocol"):
        _shorten(record, "a TLS connection was given up during its handshake", error)
    return True


def _shorten(record: logging.LogRecord, message: str, error: BaseException) -> None:
    record.levelno, record.levelname = logging.INFO, "INFO"
    record.msg, record.args = message, ()
    record.reason = " ".join(redact_credentials(error).split())[:200]
    record.exc_info = record.exc_text = None


class RateLimitFilter(logging.Filter):
    """Passes `lines` records of each level in `period_s` seconds, and drops further ones.

    The next record that passes has the number of dropped records in its field `dropped`.
    """

    def __init__(self, lines: int = 10, period_s: float = 60.0) -> None:
        super().__init__()
        self._lines = lines
        self._period_s = period_s
        self._periods: dict[int, tuple[float, int]] = {}  # level -> start of period, its records

    def filter(self, record: logging.LogRecord) -> bool:
        start, count = self._periods.get(record.levelno, (record.created, 0))
        if not 0 <= record.created - start < self._period_s:
            if count > self._lines:
                record.dropped = count - self._lines
            start, count = record.created, 0
        self._periods[record.levelno] = start, count + 1
        return count < self._lines


def rate_limited_logger(name: str) -> logging.Logger:
    """Return a logger for lines that anybody on the network can cause. Call it once for a name."""
    logger = logging.getLogger(name)
    logger.addFilter(shorten_bad_http_log)
    logger.addFilter(shorten_disconnect_log)
    logger.addFilter(RateLimitFilter())
    return logger


def setup(level: str, stream: TextIO = sys.stderr) -> None:
    """Write log lines to `stream`, from `level` ("debug", "info", "warning", "error") upwards.

    Raises Invalid.
    """
    if level not in LEVELS:
        raise Invalid(f"log level {level!r} is not one of {', '.join(LEVELS)}")
    handler = logging.StreamHandler(stream)
    handler.setFormatter(KeyValueFormatter())
    handler.setLevel(level.upper())  # the filters below can lower the level of a record
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for library in ("asyncio", "grpclib"):
        logging.getLogger(library).setLevel(logging.WARNING)
    logging.getLogger("aiohttp.server").addFilter(shorten_bad_http_log)
    logging.getLogger("aiohttp.server").addFilter(shorten_disconnect_log)
    logging.getLogger("asyncio").addFilter(shorten_handshake_log)
