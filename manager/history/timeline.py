"""Records what happened in the cluster during the last hour: deployments, failures, lost nodes.

Every manager builds its own timeline from the committed changes. So the timeline survives a change
of the leader. The times come from the leader's clock.
"""

import datetime as dt
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator

import msgspec

from common.docker.image_reference import SHARED_HOST
from common.histogram import Histogram
from common.model.base import Model, Object
from common.model.cluster import Cluster
from common.model.deployment import Deployment
from common.model.node import Node, NodeState
from common.model.service import Service, ServiceSpec
from common.model.stack import Stack
from common.model.task import Task, TaskState
from common.model.volume import CopyState, VolumeHome, VolumeRecord
from manager.specs.revisions import current_revision
from manager.store.store import Event
from manager.store.watch import Kinds

KINDS: Kinds = frozenset(
    {Cluster, Deployment, Node, Service, Stack, Task, VolumeHome, VolumeRecord}
)
AGE_MAX = dt.timedelta(hours=1)
ENTRIES_MAX = 2000  # maximum number of entries, which need about 2 MB
TEXT_MAX = 400  # maximum number of characters in the text of an entry
_SPEC_CHANGED = "spec changed"
_FAILED = (TaskState.FAILED, TaskState.REJECTED)

_UPDATE_WORDS = {
    "updating": ("info", "update started"),
    "completed": ("info", "update completed"),
    "paused": ("error", "update paused"),
    "rollback_started": ("warning", "rollback started"),
    "rollback_paused": ("error", "rollback paused"),
    "rollback_completed": ("warning", "rolled back"),
}


class TimelineEntry(Model, frozen=True, kw_only=True):
    """An entry of the timeline. `severity` is info, warning or error.

    If a service fails again with the same error within an hour, there is no new entry. Instead,
    `count` grows, and `at` becomes the time of the last failure.
    """

    at: dt.datetime
    first_at: dt.datetime
    index: int  # index of the Raft entry with this change
    kind: str  # node, service or stack
    id: str
    name: str
    severity: str
    text: str
    count: int = 1
    node_id: str = ""  # id of the node where a task of the service last failed


class Timeline:
    """The events of the last hour, and counters since the start of this manager."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[str, ...], TimelineEntry] = OrderedDict()
        # The object that was written last. A removed node has the time of its last change, but the
        # removal also writes the cluster object, which has the right time.
        self._written: Object | None = None
        self._service_ids: dict[str, str] = {}  # by lower-case name, as records of volumes have it
        self.failures: Counter[str] = Counter()  # service name -> number of failed tasks
        self.start_delay = Histogram()  # seconds from the creation of a task until it runs

    def __iter__(self) -> Iterator[TimelineEntry]:
        """Yield the entries, oldest first."""
        return iter(sorted(self._entries.values(), key=lambda entry: (entry.at, entry.index)))

    def load(self, entries: Iterable[TimelineEntry]) -> None:
        """Add the entries that were saved before a restart."""
        for entry in entries:
            self._put(entry)

    def record_event(self, event: Event) -> None:
        """Add the entries for one committed change."""
        new, old = event.object, event.old
        if event.action != "remove":
            self._written = new
        match new:
            case Task():
                if event.action != "remove":
                    self._service_ids[new.service_annotations.name.lower()] = new.service_id
                    self._task(new, old if isinstance(old, Task) else None)
            case Service():
                if event.action == "remove":
                    self._service_ids.pop(new.spec.name.lower(), None)
                self._service(new, old if isinstance(old, Service) else None, event.action)
            case Node():
                self._node(new, old if isinstance(old, Node) else None, event.action)
            case VolumeHome():
                for id in new.left.keys() - (old.left if isinstance(old, VolumeHome) else ()):
                    if event.action != "remove":
                        where = f"on {new.hostname}; its files stay on {new.left[id]}"
                        text = f"starts without volume {new.volume} {where}"
                        self._add(new, "service", new.service, "error", text)
            case VolumeRecord() if isinstance(old, VolumeRecord) and event.action == "update":
                self._volume(new, old)
            case Deployment() if event.action != "remove":
                self._deployment(new, old if isinstance(old, Deployment) else None)
            case Stack() if event.action != "remove" and not new.is_removed:
                self._stack(new, old if isinstance(old, Stack) else None)

    def drop_expired(self, now: dt.datetime) -> None:
        """Remove entries that are older than an hour."""
        # If the clock was set back, old entries can be in the future. Remove them, too.
        for key in [key for key, entry in self._entries.items() if abs(now - entry.at) > AGE_MAX]:
            del self._entries[key]

    def _task(self, task: Task, old: Task | None) -> None:
        if old is not None and old.status.state is task.status.state:
            return
        service = task.service_annotations.name
        if task.status.state is TaskState.RUNNING:
            self.start_delay.observe((task.updated_at - task.created_at).total_seconds())
        elif task.status.state in _FAILED and service:
            self.failures[service] += 1
            verb = "failed" if task.status.state is TaskState.FAILED else "was rejected"
            reason = task.status.plain_error or task.status.message or "no reason was reported"
            self._add(task, "service", service, "error", f"a task {verb}: {reason}")

    def _service(self, new: Service, old: Service | None, action: str) -> None:
        said: list[tuple[str, str]] = []
        if action == "remove":
            return
        if new.pending_delete:
            said += [("info", "removed")] if old is not None and not old.pending_delete else []
        elif old is None:
            said.append(("info", f"created with image {_image(new.spec) or 'none'}"))
        else:
            said += [("info", text) for text in spec_changes(old, new)]
            if new.update_status is not None and new.update_status.state != _update_state(old):
                severity, text = _UPDATE_WORDS.get(new.update_status.state, ("info", ""))
                message = new.update_status.message
                if severity == "error" and message:
                    text = message if message.startswith(text) else f"{text}: {message}"
                said += [(severity, text)] if text else []
        for severity, text in said:
            self._add(new, "service", new.spec.name, severity, text)

    def _stack(self, new: Stack, old: Stack | None) -> None:
        if old is None or old.is_removed:
            self._add(new, "stack", new.spec.name, "info", "created")
        # One deployment can write its stack twice, as for its expiry.
        elif old.version != new.version and not _is_by_leader(old, new):
            self._add(new, "stack", new.spec.name, "info", "deployed again")

    def _deployment(self, new: Deployment, old: Deployment | None) -> None:
        text = f"deployment {new.number}" + (new.by and f" by {new.by}")
        text += f", a rollback to {new.rollback_to}" if new.rollback_to else ""
        text += new.message and f": {new.message}"
        applied = {step.name for step in old.steps if not step.is_pending} if old else set()
        for step in new.steps:
            if step.is_changed and not step.is_pending and step.name not in applied:
                self._entries.pop((step.service_id, _SPEC_CHANGED, str(new.version.index)), None)
                self._add(new, "service", step.name, "info", text, step.service_id)

    def _node(self, new: Node, old: Node | None, action: str) -> None:
        name = new.description.hostname or new.id
        said: list[tuple[str, str]] = []
        if action == "remove":
            said.append(("warning", "removed from the cluster"))
        elif new.description.hostname and not (old and old.description.hostname):
            said.append(("info", "joined the cluster"))  # it has no name before its first session
        elif old is not None:
            if old.status.state is not new.status.state:
                if new.status.state is NodeState.DOWN:
                    reason = f": {new.status.message}" if new.status.message else ""
                    said.append(("error", f"is down{reason}"))
                elif new.status.state is NodeState.READY and old.status.state is NodeState.DOWN:
                    said.append(("info", "is ready again"))
            if old.spec.availability is not new.spec.availability:
                said.append(("info", f"availability is now {new.spec.availability.value}"))
            if old.role is not new.role:
                said.append(("info", f"is now a {new.role.value}"))
        for severity, text in said:
            self._add(new, "node", name, severity, text)

    def _volume(self, new: VolumeRecord, old: VolumeRecord) -> None:
        for left in new.copies_in_state(CopyState.LEFT):
            before = old.find_copy(left.node_id)
            for now in new.copies_in_state(CopyState.USED) if before and before.users else ():
                for user in sorted(set(now.users).intersection(before.users if before else ())):
                    where = f"on {now.hostname}; its files stay on {left.hostname}"
                    text = f"starts without volume {new.id} {where}"
                    self._add(new, "service", user, "error", text, self._service_ids.get(user, ""))

    def _add(
        self,
        source: Deployment | Node | Service | Stack | Task | VolumeHome | VolumeRecord,
        kind: str,
        name: str,
        severity: str,
        text: str,
        id: str = "",
    ) -> None:
        written = self._written or source
        self._put(
            TimelineEntry(
                at=written.updated_at,
                first_at=written.updated_at,
                index=written.version.index,
                kind=kind,
                id=id
                or (source.service_id if isinstance(source, Task | VolumeHome) else source.id),
                name=name,
                severity=severity,
                text=text[:TEXT_MAX],
                node_id=source.node_id if isinstance(source, Task) else "",
            )
        )

    def _put(self, entry: TimelineEntry) -> None:
        """Add `entry`.

        If there is already an entry for the same failure, increase its count and make it the newest
        entry.
        """
        repeats = entry.severity == "error" and entry.kind == "service"
        key = (entry.id, entry.text) if repeats else (entry.id, entry.text, str(entry.index))
        known = self._entries.pop(key, None)
        if known is not None:
            count = known.count + entry.count
            entry = msgspec.structs.replace(entry, first_at=known.first_at, count=count)
        self._entries[key] = entry
        if len(self._entries) > ENTRIES_MAX:
            self._entries.popitem(last=False)


def spec_changes(old: Service, new: Service) -> list[str]:
    """Return texts that describe the changes of a service's spec, or [] if it is the same."""
    if old.spec == new.spec:
        return []
    said = []
    if _image(old.spec) != _image(new.spec):
        said.append(f"image changed from {_image(old.spec)} to {_image(new.spec)}")
    before, after = _replicas(old.spec), _replicas(new.spec)
    if before != after and before is not None and after is not None:
        said.append(f"scaled from {before} to {after} replicas")
    if not said:
        cause = current_revision(new).cause
        said.append(_SPEC_CHANGED + (f" by a {cause}" if cause == "rollback" else ""))
    return said


def _image(spec: ServiceSpec) -> str:
    """Return the name of the service's image, without its digest."""
    container = spec.task_template.container_spec
    image = "" if container is None else container.image
    return image.partition("@")[0].removeprefix(f"{SHARED_HOST}/")


def _replicas(spec: ServiceSpec) -> int | None:
    return None if spec.mode.replicated is None else spec.mode.replicated.replicas


def _update_state(service: Service) -> str:
    return service.update_status.state if service.update_status is not None else ""


def _is_by_leader(old: Stack, new: Stack) -> bool:
    """Whether the leader has only counted a stack's time, or dropped its namesake's variables."""
    has_dropped = (old.leftover, old.displaced) != (new.leftover, new.displaced)
    if has_dropped and (old.source, old.inputs) == (new.source, new.inputs):
        return True
    if old.expiry is None or new.expiry is None:
        return False
    return new.expiry.at == old.expiry.at and new.expiry != old.expiry
