"""Implements `shoal system report`, which collects data for a bug report, without secrets.

The report contains only those fields of specs that are listed here, because environment variables,
arguments, labels and driver options may contain passwords.
"""

import io
import json
import os
import subprocess
import tarfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.host.check import read_daemon_settings
from cli.commands.host.require_linux import require_linux
from cli.host_check.read_facts import read_host_facts
from cli.host_check.rules import run_host_checks
from cli.output.command_helpers import pass_client

LOG_LINES = 10_000
_JOURNAL_S = 30.0
_DAEMON = ["journalctl", "--unit", "shoald", "--lines", str(LOG_LINES), "--no-pager"]

# Paths of fields in the API's objects. If a field on the path is a list, the path continues in each
# item.
_INFO = (
    "ServerVersion", "KernelVersion", "OperatingSystem", "Architecture", "NCPU", "MemTotal",
    "Driver", "CgroupVersion", "CgroupDriver", "DefaultRuntime", "SecurityOptions", "Warnings",
    "Containers", "ContainersRunning", "Images", "Swarm.LocalNodeState", "Swarm.NodeID",
    "Swarm.ControlAvailable", "Swarm.Error", "Swarm.Nodes", "Swarm.Managers",
)  # fmt: skip
_NODE = (
    "ID", "CreatedAt", "UpdatedAt", "Spec.Role", "Spec.Availability", "Description.Hostname",
    "Description.Platform", "Description.Resources", "Description.Engine.EngineVersion",
    "Description.Warnings", "Status", "ManagerStatus",
)  # fmt: skip
_SERVICE = (
    "ID", "CreatedAt", "UpdatedAt", "Spec.Name", "Spec.Mode", "Spec.UpdateConfig",
    "Spec.RollbackConfig", "Spec.EndpointSpec", "Spec.TaskTemplate.ContainerSpec.Image",
    "Spec.TaskTemplate.ContainerSpec.StopGracePeriod", "Spec.TaskTemplate.ContainerSpec.StopSignal",
    "Spec.TaskTemplate.Resources", "Spec.TaskTemplate.RestartPolicy", "Spec.TaskTemplate.Placement",
    "Spec.TaskTemplate.Networks.Target", "UpdateStatus", "JobStatus", "ServiceStatus",
)  # fmt: skip
_TASK = (
    "ID", "CreatedAt", "UpdatedAt", "ServiceID", "Slot", "NodeID", "DesiredState", "Status.State",
    "Status.Timestamp", "Status.Message", "Status.Err", "Status.ContainerStatus.ExitCode",
)  # fmt: skip


@click.command()
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File to write (default: shoal-report-DATE.tar.gz in the current directory).",
)
@pass_client
def report(client: Client, output: Path | None) -> None:
    """Collect logs, versions and state for a bug report.

    Run it on a manager, and on the node with the problem. The file has no environment variables,
    arguments or secrets. It contains names, addresses, images, placement constraints and error
    messages, so check it before you send it.
    """
    path = output or Path(f"shoal-report-{time.strftime('%Y%m%d-%H%M%S')}.tar.gz")
    parts = collect_report(client)
    try:
        with path.open("xb") as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(pack_report(parts, time.time()))
    except OSError as error:
        raise CliError(
            f"cannot write {path}: {error.strerror}; name another file with --output"
        ) from error
    for name in parts:
        click.echo(f"  {name}", err=True)
    click.echo(path)


def collect_report(client: Client) -> dict[str, bytes]:
    """Return the files of a report by name.

    If the data for a file is not available, the file contains the error instead.
    """
    return {
        "version.json": _fetch_section(client, "/version"),
        "info.json": _fetch_section(client, "/info", _INFO),
        "problems.json": _fetch_section(client, "/shoal/problems"),
        "history.json": _fetch_section(client, "/shoal/history"),
        "nodes.json": _fetch_section(client, "/nodes", _NODE),
        "services.json": _fetch_section(client, "/services", _SERVICE, status=True),
        "tasks.json": _fetch_section(client, "/tasks", _TASK),
        "metrics.txt": _fetch_section(client, "/metrics"),
        "check.txt": _checked(),
        "daemon.log": _journal(),
    }


def pack_report(parts: Mapping[str, bytes], now: float) -> bytes:
    """Return `parts` as a compressed tar archive."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, data in parts.items():
            member = tarfile.TarInfo(f"shoal-report/{name}")
            member.size, member.mtime = len(data), int(now)
            tar.addfile(member, io.BytesIO(data))
    return archive.getvalue()


def select_fields(value: Any, paths: Iterable[str]) -> Any:
    """Return the fields of `value` at `paths`, without all others. In a list, do this in each item.

    Returns None if `value` is neither an object nor a list.
    """
    if isinstance(value, list):
        return [select_fields(item, paths) for item in value]
    if not isinstance(value, dict):
        return None
    found: dict[str, Any] = {}
    deeper: dict[str, list[str]] = {}
    for path in paths:
        name, _, rest = path.partition(".")
        if name in value and rest:
            deeper.setdefault(name, []).append(rest)
        elif name in value:
            found[name] = value[name]
    return found | {name: select_fields(value[name], rest) for name, rest in deeper.items()}


def _fetch_section(client: Client, path: str, fields: Iterable[str] = (), **query: object) -> bytes:
    try:
        answer = client.get(path, **query)
    except CliError as error:
        return f"not available: {error}\n".encode()
    if isinstance(answer, str):
        return answer.encode()
    return json.dumps(select_fields(answer, fields) if fields else answer, indent=1).encode()


def _checked() -> bytes:
    try:
        require_linux("check")
        settings = read_daemon_settings(None)
    except CliError as error:
        return f"error: {error}\n".encode()
    found = run_host_checks(read_host_facts(settings))
    return "".join(f"{one.level}: {one.subject}: {one.text}\n" for one in found).encode()


def _journal() -> bytes:
    try:
        done = subprocess.run(_DAEMON, capture_output=True, timeout=_JOURNAL_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"the daemon's log cannot be read: {error}\n".encode()
    return done.stdout or done.stderr
