"""Describes what a stack remembers as a whole: paths, renames, the socket, its expiry."""

import contextlib
import posixpath
import shlex
from collections.abc import Collection, Iterator, Sequence

from common.compose import docker_socket, stack_labels
from common.compose.renamed_volumes import decode_renames
from common.compose.stack_labels import MountDecision
from common.errors import Invalid
from common.model.caller_context import non_admin_caller
from common.model.deployment import Deployment
from common.model.service import RouteMaintenance, Service
from common.model.stack import FileOrigins, Stack, StackExpiry
from common.protocol.api_socket import NODE_SOCKET
from manager.deployments.data_mounts import read_decisions
from manager.inspection.decision import Decision
from manager.specs.outdated_tasks import constraints
from manager.store.view import View


def stack_decisions(
    view: View,
    stack: Stack,
    services: Sequence[Service],
    last: Deployment | None,
    paths: Collection[str],
) -> Iterator[Decision]:
    """`paths` are the relative ones that the compose file mounts."""
    labels = stack.spec.labels
    for path, mount in sorted(read_decisions(labels).items()):
        yield _path(path, mount, is_in_file=path in paths)
    yield from _files(stack.file_origins or FileOrigins())
    yield from _renames(stack)
    for key in filter(None, labels.get(stack_labels.UNTRANSLATED, "").split(",")):
        source = "its meaning when it was deployed, until you edit it"
        yield Decision("key", "read as Swarm reads it", source, subject=key)
    yield from _docker_socket(stack, services)
    if stack.expiry is not None and not stack.expiry.is_over:
        yield _expiry(stack.expiry)
    for maintenance in view.find(RouteMaintenance):
        if maintenance.stack == stack.spec.name:
            yield _maintenance(maintenance)
    if last is not None and last.notes:
        source = "an earlier deployment has printed them"
        yield Decision("notes", f"{len(last.notes)} not repeated", source, "--verbose")


def _path(path: str, mount: MountDecision, *, is_in_file: bool) -> Decision:
    if mount.kind == "copy":
        value = "a copy for each task"
    elif mount.kind == "volume":
        value = f"volume {posixpath.join(mount.source, mount.subpath).rstrip('/')}"
    else:
        value = f"bind mount of {mount.source}" + (f" on {mount.node}" if mount.node else "")
    if not is_in_file:  # it was mounted earlier, or lies within a mounted directory
        return Decision("path", f"{value}; not in the file", _path_source(mount), subject=path)
    # A copy needs a mount with :ro to replace a volume, and only admins may bind a node's path.
    other = "/PATH" if mount.kind == "volume" else "volume"
    override = f"--path {shlex.quote(f'{path}={other}')}"
    if mount.kind == "volume" and non_admin_caller() is not None:
        override = ""
    return Decision("path", value, _path_source(mount), override, subject=path)


def _path_source(mount: MountDecision) -> str:
    if mount.kind == "bind":
        if mount.stated in ("bind", mount.source):
            return "x-shoal.paths in the file"
        return "only that node had the path" if mount.node else "--path, or it was on the nodes"
    if mount.choice and mount.choice == mount.stated:
        return "x-shoal.paths in the file"
    if mount.choice == "copy" and mount.is_file:
        return "--path, or a task may have to change the file"
    if mount.choice:
        return "--path"
    if mount.kind == "volume":
        return "guessed: it may hold data"
    return "guessed: it is a file" if mount.is_file else "guessed: no service writes to it"


def _files(origins: FileOrigins) -> Iterator[Decision]:
    """Only numbers: the names of the files are in secrets, and their senders are digests."""
    counts = {
        "in git": len(origins.in_git),
        "outside of git": len(origins.senders),
        "from release 0.5.0": len(origins.inherited),
    }
    if value := ", ".join(f"{count} {what}" for what, count in counts.items() if count):
        checkout = "with git" if origins.has_git else "without git"
        yield Decision("mounted files", value, f"sent from a checkout {checkout}")


def _renames(stack: Stack) -> Iterator[Decision]:
    with contextlib.suppress(Invalid):  # a deployment reports a damaged label
        for new, rename in sorted(decode_renames(stack.spec.labels).items()):
            place = posixpath.join(rename.source, rename.subpath).rstrip("/")
            value = f"has the data of {rename.old}, in volume {place}"
            override = f"--rename-volume {shlex.quote(f'OLD={new}')}"
            yield Decision("rename", value, "--rename-volume", override, subject=new)


def _docker_socket(stack: Stack, services: Sequence[Service]) -> Iterator[Decision]:
    users = [service for service in services if _has_node_socket(service)]
    if users:
        value = f"given to {', '.join(service.spec.name for service in users)}"
        override = ""
        if stack_labels.ON_ONE_NODE in stack.spec.labels:
            value += f"; the stack runs at {', '.join(constraints(users[0].spec.task_template))}"
            override = "--docker-socket NODE" if non_admin_caller() is None else ""
        yield Decision("Docker's socket", value, "--docker-socket", override)
    if docker_socket.ATTACHABLE in stack.spec.labels:
        override = "networks.NAME.attachable: false"
        yield Decision("networks", "attachable by default", "--docker-socket", override)


def _has_node_socket(service: Service) -> bool:
    container = service.spec.task_template.container_spec
    return container is not None and any(mount.source == NODE_SOCKET for mount in container.mounts)


def _expiry(expiry: StackExpiry) -> Decision:
    if expiry.at is None:
        return Decision("expiry", "suspended", "a restore of the cluster", "--expires DURATION")
    value = f"{expiry.at:%Y-%m-%d %H:%M} UTC"
    if expiry.volumes:
        value += f", with the volumes {', '.join(expiry.volumes)}"
    return Decision("expiry", value, "--expires", "--expires never")


def _maintenance(maintenance: RouteMaintenance) -> Decision:
    value = f"on, except for {', '.join(maintenance.allow)}" if maintenance.allow else "on"
    override = f"shoal route maintenance off {shlex.quote(maintenance.host)}"
    return Decision("maintenance", value, "route maintenance on", override, maintenance.host)
