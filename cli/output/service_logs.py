"""Prints the logs of services and tasks.

The lines of several logs are mixed, as by `docker compose logs`.
"""

from __future__ import annotations

import datetime as dt
import heapq
import itertools
import os
import queue
import re
import stat
import sys
import threading
from collections.abc import Iterable, Iterator
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from cli.client.client import Client
from cli.client.connection import Response
from cli.client.errors import ApiError, CliError, MalformedResponse, ignore_not_found
from cli.client.reconnect import stream_with_reconnect
from cli.output.closed_stdio import exit_on_broken_pipe
from cli.output.format import pluralize, replace_control_chars, truncated_list
from cli.output.logs import parse_timestamp, read_log_frames
from cli.output.sanitize_terminal import print_unfiltered

if TYPE_CHECKING:
    from cli.client.api_types import Service, Task

# The text that managers add before a line if the request has `details`.
_ORIGIN = re.compile(
    r"com\.docker\.swarm\.node\.id=(\w*),com\.docker\.swarm\.service\.id=(\w*),"
    r"com\.docker\.swarm\.task\.id=(\w*)(?:,shoal\.task\.name=([\w.-]+))?"
    r"(?:,shoal\.mark=(\d+)-(\d+))?\S* "
)
_COLOURS = ("cyan", "yellow", "green", "magenta", "blue", "bright_cyan", "bright_yellow")
_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z ")
# Reading pauses while this number of lines waits to be printed.
_WAITING_MAX = 1000
# Number of lines to keep in memory to sort them by time. Managers do not sort them: they send the
# log of one task after the other.
_SORTED = 10_000
_SHORT = 500  # maximum length of a log line in an error message
_FILTER_MAX = 100  # number of services in one request, whose address has a limited length
_MARKS_MAX = 100  # the same for tasks
_ENDED = ("complete", "shutdown", "failed", "rejected", "orphaned", "remove", "ended")
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")


class LogLine(NamedTuple):
    """A line of a log. Lines are sorted by `time`, and then by `number`."""

    time: str  # RFC 3339 in UTC; "" if the daemon was not asked for times
    number: int  # number of the line in the order of reading
    stream: int  # 1: standard output, 2: standard error
    task_id: str
    text: str


class LogQuery(NamedTuple):
    """The options of commands that print logs."""

    follow: bool
    tail: str
    timestamps: bool
    since: str
    until: str


class TaskNameCache:
    """Returns readable names of tasks. It looks up only the tasks that it has not been told."""

    def __init__(
        self,
        client: Client,
        *,
        no_trunc: bool = False,
        no_task_ids: bool = False,
        no_resolve: bool = False,
        stack: str = "",
    ) -> None:
        """`client` is used to ask the daemon for tasks and nodes.

        If `stack` is given, names are shown without this stack's name, and those of ended tasks
        with their state, as nothing else tells them from their successors.
        """
        self._client = client
        self._digits = 0 if no_task_ids else None if no_trunc else 12
        self._resolves = not no_resolve
        self.stack = stack
        self._known: dict[str, str] = {}
        self._tasks: dict[str, Task] = {}
        self._hostnames: dict[str, str] = {}
        self.down: set[str] = set()  # names of the nodes that were down at a lookup

    def add_tasks(self, tasks: Iterable[Task]) -> None:
        """Remember `tasks`, which saves a request for each."""
        self._tasks |= {task["ID"]: task for task in tasks}

    def add_deleted_task(self, node_id: str, service_id: str, task_id: str, name: str) -> None:
        task: Any = {"Name": name, "NodeID": node_id, "ServiceID": service_id}
        self._tasks.setdefault(task_id, task | {"Status": {"State": "ended"}})

    def __call__(self, task_id: str) -> str:
        """Return the readable name of the task with this id."""
        if task_id not in self._known:
            self._known[task_id] = self._fetch_name(task_id)
        return self._known[task_id]

    def _hostname(self, node_id: str) -> str:
        if node_id not in self._hostnames:
            self._hostnames[node_id] = node_id[:12]  # if the node has been removed
            for node in self._client.get("/nodes"):
                self._hostnames[node["ID"]] = node.get("Description", {}).get("Hostname", "")
                if node.get("Status", {}).get("State") == "down":
                    self.down.add(self._hostnames[node["ID"]])
        return self._hostnames[node_id]

    def _fetch_name(self, task_id: str) -> str:
        try:
            task = self._tasks.get(task_id)
            if task is None or not task.get("NodeID"):
                task = self._client.get(f"/tasks/{task_id}")
            host = self._hostname(task["NodeID"]) if self._resolves else task["NodeID"]
        except (CliError, OSError, MalformedResponse):
            return task_id[:12]
        place = task.get("Name", task_id).rsplit(".", 1)[0]
        if self._resolves:
            place = place.removeprefix(f"{self.stack}_")
        else:
            place = f"{task['ServiceID']}.{place.rsplit('.', 1)[-1]}"
        state = f" ({task['Status']['State']})" if self.stack and _has_ended(task) else ""
        return ".".join(filter(None, (place, task_id[: self._digits]))) + f"@{host}{state}"


class _Log(NamedTuple):
    """The log of a service or a task."""

    kind: str  # "services" or "tasks"
    id: str
    tty: bool


class _Prefixes:
    """Creates the task names that are printed before log lines.

    Names are padded to the longest one so far, and have different colours on a terminal.
    """

    def __init__(self, *, colours: bool = True) -> None:
        self._coloured = colours and sys.stdout.isatty() and "NO_COLOR" not in os.environ
        self._colours: dict[str, str] = {}
        self._width = 0

    def before(self, name: str) -> str:
        colour = self._colours.setdefault(name, _COLOURS[len(self._colours) % len(_COLOURS)])
        self._width = max(self._width, len(name))
        text = f"{name:<{self._width}} | "
        return click.style(text, fg=colour) if self._coloured else text


def show_logs(
    client: Client,
    refs: tuple[str, ...],
    query: LogQuery,
    name: TaskNameCache | None,
    *,
    colours: bool = True,
) -> None:
    """Print the logs of services or tasks.

    With `query.follow`, lines are printed as they arrive. Otherwise, `_by_time` sorts them.
    `name` gets the id of a task, and returns the text to print before each line of this task. If
    `name` is None, there is no such text. After an error in one log, the other logs are still
    printed, and CliError is raised at the end. A `query.tail` asks for the present, so it leaves
    out the tasks in `superseded_task_ids`, unless the query names a time.
    """
    # Look up all services and tasks first, so that a wrong name is an error before any output.
    found = _find_all(client, refs)
    asked = query._replace(
        timestamps=query.timestamps or not query.follow,
        since=parse_timestamp(query.since, "--since") or "",
        until=parse_timestamp(query.until, "--until") or "",
    )
    is_recent = query.tail.isdecimal() and not (query.since or query.until)
    ids = [log.id for log in found if log.kind == "services"]
    tasks = _listed(client, "/tasks", "service", ids) if name or is_recent else []
    if name:
        name.add_tasks(tasks)
    hidden = superseded_task_ids(tasks) if is_recent else set()
    if hidden and int(query.tail):
        click.echo(f"Note: --tail leaves out {pluralize(len(hidden), 'earlier task')}", err=True)
    errors: list[str] = []
    numbers = itertools.count()
    starts: dict[str, str] = {}  # the time of each log's first line

    def read(ref: str, log: _Log) -> Iterator[LogLine]:
        try:
            connect = _Reader(client, log, asked, name, archived=not is_recent).connect
            lines = (
                stream_with_reconnect(client, f"the log of {ref}", connect)
                if query.follow
                else connect()
            )
            for time, stream, task_id, text in lines:
                if time:
                    starts[ref] = min(starts.get(ref, time), time)
                if task_id not in hidden or log.kind == "tasks":
                    yield LogLine(time, next(numbers), stream, task_id, text)
        except (CliError, OSError, MalformedResponse) as error:
            why = str(error) or type(error).__name__
            errors.append(message := f"the log of {ref} is not complete: {why}")
            if query.follow and len(refs) > 1:  # the other logs may never end
                yield LogLine(
                    "", next(numbers), 2, "", replace_control_chars(f"Warning: {message}")
                )

    logs = [read(ref, log) for ref, log in zip(refs, found, strict=True)]
    exit_on_broken_pipe()
    prefixes = _Prefixes(colours=colours)
    # As in Compose, `stack logs | grep` gets all lines. Redirections still separate the streams.
    is_merged = bool(name and name.stack) and _is_piped()
    for line in _as_they_arrive(logs) if query.follow else _by_time(heapq.merge(*logs)):
        time = line.time if query.timestamps else ""
        before = prefixes.before(name(line.task_id)) if name and line.task_id else ""
        end = "" if line.text.endswith("\n") else "\n"
        is_apart = line.stream == 2 and not (is_merged and line.task_id)
        print_unfiltered(f"{time}{before}{line.text}{end}", nl=False, err=is_apart, color=True)
    if name and starts and not query.tail.isdecimal():
        click.echo(replace_control_chars(_beginnings(starts, sorted(name.down))), err=True)
    if errors:
        raise CliError("\nError: ".join(errors))


def _is_piped() -> bool:
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
    except (AttributeError, OSError, ValueError):  # it is closed
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _beginnings(starts: dict[str, str], down: list[str]) -> str:
    """Return the note that says where each log begins, in local time."""
    minutes: dict[str, list[str]] = {}
    for ref in sorted(starts, key=starts.__getitem__):
        start = dt.datetime.fromisoformat(starts[ref].strip()).astimezone()
        minutes.setdefault(f"{start:%Y-%m-%d %H:%M}", []).append(ref)
    each = [
        f"{at} ({truncated_list(refs)})" if len(minutes) > 1 else at for at, refs in minutes.items()
    ]
    missing = f"; any lines on {truncated_list(down)} (down) are missing" if down else ""
    return f"Note: these logs begin at {', '.join(each)}{missing}"


def superseded_task_ids(tasks: Iterable[Task]) -> set[str]:
    """Return the ids of the ended tasks whose replica has had a newer container.

    The last but one is not among them if it has failed, because its log says why.
    """
    replicas: dict[tuple[str, int | str], list[Task]] = {}
    for task in sorted(tasks, key=lambda task: task["CreatedAt"], reverse=True):
        if task["Status"].get("ContainerStatus", {}).get("ContainerID"):
            key = task.get("ServiceID", ""), task.get("Slot") or task.get("NodeID", "")
            replicas.setdefault(key, []).append(task)
    return {
        task["ID"]
        for replica in replicas.values()
        for age, task in enumerate(replica)
        if _has_ended(task) and age > (1 if task["Status"]["State"] == "failed" else 0)
    }


def _has_ended(task: Task) -> bool:
    return task["Status"]["State"] in _ENDED


def tail_task_log(client: Client, task: Task, count: int) -> list[str]:
    """Return the last `count` lines of a task's log, shortened and safe for a terminal.

    If the log cannot be read, such as when the node is down, a last line says so.
    """
    log = _Log("tasks", task["ID"], _has_terminal(task["Spec"]))
    query = LogQuery(follow=False, tail=str(count), timestamps=False, since="", until="")
    found = []
    try:
        for *_, text in _Reader(client, log, query).connect(patient=False):
            found.append(text.rstrip())
    except (CliError, OSError, MalformedResponse) as error:
        found.append(f"(the log cannot be read: {error})")
    cut = [line if len(line) <= _SHORT else f"{line[:_SHORT]}…" for line in found[-count:]]
    return [replace_control_chars(_COLOUR.sub("", line)) for line in cut]


def _listed(client: Client, path: str, key: str, values: list[str]) -> list[Any]:
    """Return the objects at `path` whose filter `key` matches one of `values`."""
    parts = (values[at : at + _FILTER_MAX] for at in range(0, len(values), _FILTER_MAX))
    return [item for part in parts for item in client.get(path, filters={key: part})]


def _find_all(client: Client, refs: tuple[str, ...]) -> list[_Log]:
    """Return the log of each service or task. Services' names take one request together."""
    listed = _listed(client, "/services", "name", list(refs)) if len(refs) > 1 else []
    named = {service["Spec"]["Name"]: service for service in listed}
    return [_of_service(named[ref]) if ref in named else _find(client, ref) for ref in refs]


def _find(client: Client, ref: str) -> _Log:
    if service := ignore_not_found(lambda: client.get(f"/services/{ref}")):
        return _of_service(service)
    try:
        task = client.get(f"/tasks/{ref}")
    except ApiError as error:
        raise ApiError(404, f"no such service or task: {ref}") from error
    return _Log("tasks", task["ID"], _has_terminal(task["Spec"]))


def _of_service(service: Service) -> _Log:
    return _Log("services", service["ID"], _has_terminal(service["Spec"]["TaskTemplate"]))


def _has_terminal(spec: dict[str, Any]) -> bool:
    return bool((spec.get("ContainerSpec") or {}).get("TTY"))


class _Reader:
    """Reads a log. Each connection continues where the previous one has ended."""

    def __init__(
        self,
        client: Client,
        log: _Log,
        query: LogQuery,
        names: TaskNameCache | None = None,
        *,
        archived: bool = False,
    ) -> None:
        self._client, self._log, self._query, self._names = client, log, query, names
        self._archived = archived
        self._began_s: float | None = None
        self._marks: dict[str, tuple[int, int]] = {}  # task id -> place of its last line

    def connect(self, *, patient: bool = True) -> Iterator[tuple[str, int, str, str]]:
        """Return time, stream, task id and text of each line.

        With `patient`, there is no time limit. Raises CliError, OSError and MalformedResponse.
        """
        query = self._query
        parameters: dict[str, Any] = {
            "stdout": True,
            "stderr": True,
            "follow": query.follow,
            "tail": query.tail,
            "timestamps": query.timestamps,
            "since": query.since or None,
            "until": query.until or None,
            "details": True,
            "archived": self._archived or None,
            "marks": query.follow or None,
        }
        if self._began_s is None:
            self._began_s = monotonic()
        else:
            newest = heapq.nlargest(_MARKS_MAX, self._marks.items(), key=lambda item: item[1])
            parameters["after"] = [f"{id}:{time}-{count}" for id, (time, count) in newest]
            parameters["late"] = f"{monotonic() - self._began_s:.6f}"
        response = self._client.open(
            "GET", f"/{self._log.kind}/{self._log.id}/logs", query=parameters
        )
        if patient:
            response.disable_timeout()
        return self._lines(response)

    def _lines(self, response: Response) -> Iterator[tuple[str, int, str, str]]:
        shown = self._marks.copy()  # tasks that the request had no room for are sent again
        for stream, data in _unframed(response) if self._log.tty else read_log_frames(response):
            text = data.decode(errors="replace")
            found = _TIME.match(text) if self._query.timestamps else None
            time = found[0] if found else ""
            if (origin := _ORIGIN.match(text, len(time))) is None:
                yield time, stream, "", text[len(time) :]
                continue
            node_id, service_id, task_id, name, mark_ns, count = origin.groups()
            if mark_ns:
                if (mark := (int(mark_ns), int(count))) <= shown.get(task_id, (0, 0)):
                    continue
                shown.pop(task_id, None)  # the node's clock may be set back later
                self._marks[task_id] = mark
            if name and self._names:
                self._names.add_deleted_task(node_id, service_id, task_id, name)
            yield time, stream, task_id, text[origin.end() :]


def _unframed(response: Response) -> Iterator[tuple[int, bytes]]:
    """Yield the output of terminals line by line, because it has no frames."""
    for line in response:
        yield 1, line


def _by_time(lines: Iterable[LogLine]) -> Iterator[LogLine]:
    """Yield lines sorted by time.

    A line gets a wrong place if more than `_SORTED` newer lines were read before it.
    """
    held: list[LogLine] = []
    for line in lines:
        heapq.heappush(held, line)
        if len(held) > _SORTED:
            yield heapq.heappop(held)
    yield from sorted(held)


def _as_they_arrive(logs: list[Iterator[LogLine]]) -> Iterator[LogLine]:
    """Yield the lines of all logs in the order in which they arrive."""
    if len(logs) == 1:
        yield from logs[0]
        return
    waiting: queue.Queue[LogLine | None] = queue.Queue(_WAITING_MAX)

    def forward(log: Iterator[LogLine]) -> None:
        for line in log:
            waiting.put(line)
        waiting.put(None)

    for log in logs:
        threading.Thread(target=forward, args=(log,), daemon=True).start()
    for _ in logs:
        while (line := waiting.get()) is not None:
            yield line
