"""Parses the options of log drivers. Does no I/O.

For example, the options say how much of a log is kept, and which data is added to each line.

The log files do not contain the data for `logs --details`. This data is the same for all lines of a
container, and is added when a client reads the log.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from urllib.parse import quote_plus

from common import regex_search
from common.config import DaemonConfig
from common.docker import value_syntax
from common.docker.go_template import BadTemplate, RenderBudget, Template, TemplateFields
from common.errors import Invalid, NotSupported, ShoalError
from common.log import rate_limited_logger
from common.model.container import LOG_DRIVERS, REMOTE_LOG_DRIVERS, HostConfig, LogConfig
from common.whole_numbers import is_whole_number
from worker.engine.model.container import ContainerRecord
from worker.logdrivers.bool_options import parse_bool_option

log = rate_limited_logger(__name__)

_ATTRIBUTE_OPTIONS = {"labels", "labels-regex", "env", "env-regex", "tag"}
_FILES = {"max-size", "max-file", "compress"}
_BUFFERS = {"mode", "max-buffer-size"}
# If a driver sends logs to a server, the options for its local files have this prefix.
_CACHE = "cache-"
_NO_READING = "cache-disabled"
_BUFFER = "1m"
_ELSEWHERE = ("awslogs", "splunk", "etwlogs", "gcplogs")
# Limits for a tag: actions in its template, and characters of the result.
_REGEX_STEPS = 200_000  # for all labels, or all variables, of a container
_TAG_STEPS, _TAG_SIZE = 2000, 4096
_SHORT = 12  # number of characters of a short id
_FIELDS: dict[str, Callable[[ContainerRecord], str]] = {
    "ID": lambda record: record.id[:_SHORT],
    "FullID": lambda record: record.id,
    "Name": lambda record: record.name,
    "ImageID": lambda record: record.image_id.removeprefix("sha256:")[:_SHORT],
    "ImageFullID": lambda record: record.image_id,
    "ImageName": lambda record: record.config.image,
    "DaemonName": lambda record: "shoal",
}


class LogRotation(NamedTuple):
    """How much of a log is kept.

    `max_size`: maximum size of a log file in bytes, or 0 for no limit. `files`: maximum number of
    files. `compress`: whether rotated files are compressed. `buffer`: number of bytes that can wait
    in memory for a slow disk, before output is dropped. With 0, the container waits instead.
    """

    max_size: int
    files: int
    compress: bool
    buffer: int


def parse_rotation(host: HostConfig) -> LogRotation | None:
    """Return how much of the log is kept, or None if no log is kept. Raises Invalid, NotSupported.

    The default is 5 files of 20 MiB, so that a log cannot fill the disk.
    """
    driver, options = host.log_config.type, host.log_config.config or {}
    if driver in _ELSEWHERE:
        known = ", ".join(LOG_DRIVERS)
        raise NotSupported(f"HostConfig.LogConfig.Type = {driver!r}: use one of {known}")
    if driver and driver not in LOG_DRIVERS:
        raise Invalid(f"logger: no log driver named {driver!r} is registered")
    _check(driver, options)
    if driver == "none":
        return None
    prefix = _CACHE if driver in REMOTE_LOG_DRIVERS else ""
    files = options.get(f"{prefix}max-file", "5")
    if not is_whole_number(files) or not 1 <= int(files) <= 1000:
        raise Invalid(f"log option {prefix}max-file = {files!r} is not a number from 1 to 1000")
    size_text = options.get(f"{prefix}max-size", "20m")
    size = -1 if size_text == "-1" else _bytes(f"log option {prefix}max-size", size_text)
    return LogRotation(
        max(size, 0),
        # Keep at least 2 files, because the older file may contain lines that were not sent yet.
        max(int(files), 2) if prefix else int(files),
        _compress(driver, options, prefix, rotated=size > 0 and int(files) > 1),
        _buffer(options),
    )


def supports_reading(log: LogConfig) -> bool:
    """Whether `docker logs` can read the log."""
    return log.type != "none" and not parse_bool_option(log.config or {}, _NO_READING)


def default_log_config(config: DaemonConfig) -> LogConfig:
    """Return the daemon's log settings, for containers without their own. Raises Invalid."""
    log = LogConfig(type=config.log_driver, config=config.log_opts)
    try:
        parse_rotation(HostConfig(log_config=log))
    except ShoalError as error:
        raise Invalid(f"log_driver and log_opts of the daemon's settings: {error}") from error
    return log


def with_defaults(log: LogConfig, default: LogConfig) -> LogConfig:
    """Return a container's log settings, completed with the daemon's settings `default`.

    If `log` has no driver, it gets the driver of `default`. If both have the same driver, `log`
    also gets the options that it lacks.
    """
    driver = log.type or default.type
    options = log.config or {}
    if driver == default.type:
        options = (default.config or {}) | options
    return LogConfig(type=driver, config=options)


def _compress(driver: str, options: dict[str, str], prefix: str, *, rotated: bool) -> bool:
    """Whether to compress rotated files. Raises Invalid.

    Without the option `compress`, they are compressed if the driver is `local`, or sends logs to a
    server.
    """
    if not options.get(f"{prefix}compress"):
        return (driver == "local" or prefix != "") and rotated
    wanted = parse_bool_option(options, f"{prefix}compress")
    if wanted and not rotated:
        raise Invalid(
            f"log option {prefix}compress = true needs a {prefix}max-size, and a {prefix}max-file"
            " of 2 or more"
        )
    return wanted


def _buffer(options: dict[str, str]) -> int:
    mode, size = options.get("mode", ""), options.get("max-buffer-size", "")
    if mode not in ("", "blocking", "non-blocking"):
        raise Invalid(f"log option mode = {mode!r} is not blocking or non-blocking")
    if mode != "non-blocking":
        if size:
            raise Invalid("log option max-buffer-size is only for mode=non-blocking")
        return 0
    return _bytes("log option max-buffer-size", size or _BUFFER) or _bytes("", _BUFFER)


def _bytes(what: str, text: str) -> int:
    try:
        return value_syntax.parse_size(text)
    except Invalid:
        raise Invalid(f"{what} = {text[:80]!r} is not a size such as 10m") from None


def _check(driver: str, options: dict[str, str]) -> None:
    if driver in REMOTE_LOG_DRIVERS:
        parse_bool_option(options, _NO_READING)
        # Import this module only when a container uses a driver that sends logs, to save memory.
        from worker.logdrivers.driver import load

        load(driver, driver_specific_options(options))
    elif unknown := sorted(set(options) - _FILES - _BUFFERS - _ATTRIBUTE_OPTIONS):
        raise NotSupported(f"log option {unknown[0]!r} is not supported")
    if driver == "none" and (wrong := sorted(set(options) & _ATTRIBUTE_OPTIONS)):
        raise Invalid(f"log option {wrong[0]!r}: the driver none keeps no lines")
    for name in ("labels-regex", "env-regex"):
        try:
            regex_search.search(options.get(name, ""), "")
        except (re.error, Invalid) as error:
            raise Invalid(f"log option {name}: {error}") from error
    _check_tag(options.get("tag", ""))


def driver_specific_options(options: dict[str, str]) -> dict[str, str]:
    """Return the driver's own options, without those that all drivers for log servers have."""
    common = {_NO_READING, *(_CACHE + name for name in _FILES)} | _BUFFERS | _ATTRIBUTE_OPTIONS
    return {name: value for name, value in options.items() if name not in common}


def _check_tag(template: str) -> None:
    try:
        _filled_in(template, dict.fromkeys(_FIELDS, "x" * 64) | {"ContainerLabels": {}})
    except BadTemplate as error:
        known = ", ".join(f"{{{{.{name}}}}}" for name in _FIELDS)
        raise Invalid(
            f"log option tag = {template[:80]!r}: {error}; it may have {known}"
        ) from error


def _filled_in(template: str, values: Mapping[str, Any]) -> str:
    budget = RenderBudget(_TAG_STEPS, _TAG_STEPS * _TAG_SIZE)
    return Template(template, budget=budget).render(TemplateFields(values), _TAG_SIZE)


def format_log_details(record: ContainerRecord) -> str:
    """Return the text that `logs --details` shows before each line: `name=value` pairs.

    Special characters are encoded as in a URL.
    """
    shown = log_attributes(record)
    return ",".join(f"{quote_plus(k)}={quote_plus(shown[k])}" for k in sorted(shown))


def log_attributes(record: ContainerRecord) -> dict[str, str]:
    """Return the labels and variables that the log options select, and the tag."""
    found, tagged = label_env_attributes(record), render_tag(record)
    return found | {"tag": tagged} if tagged else found


def label_env_attributes(record: ContainerRecord) -> dict[str, str]:
    """Return the container's labels and environment variables that the log options select."""
    options = record.host_config.log_config.config or {}
    labels = record.config.labels or {}
    pairs = (line.partition("=") for line in record.config.env or ())
    env = {name: value for name, _, value in pairs}
    found = _chosen(labels, options.get("labels", ""), options.get("labels-regex", ""))
    return found | _chosen(env, options.get("env", ""), options.get("env-regex", ""))


def render_tag(record: ContainerRecord) -> str:
    """Return the tag from the log options, with its template filled in, or "" without a tag."""
    template = (record.host_config.log_config.config or {}).get("tag", "")
    if "{{" not in template:
        return template
    values = {name: read(record) for name, read in _FIELDS.items()}
    try:
        return _filled_in(template, values | {"ContainerLabels": record.config.labels or {}})
    except BadTemplate:  # the template is valid, but not with the values of this container
        return record.id[:_SHORT]


def _chosen(values: dict[str, str], names: str, pattern: str) -> dict[str, str]:
    wanted = set(names.split(","))
    try:
        wanted |= regex_search.filter_matches(pattern, values, _REGEX_STEPS) if pattern else set()
    except (re.error, Invalid) as error:  # the lines matter more than their details
        log.warning("a log option selects no labels or variables: %s", error)
    return {name: value for name, value in values.items() if name in wanted}
