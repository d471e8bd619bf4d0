"""Creates a scheduled backup job for each service with the label `shoal.backup`.

The job is an ordinary service: `cron_jobs.py` runs it, and `service ps` and `service logs` show its
runs. This loop creates the backup job from a template, which is a job of the user. It updates the
backup job when the service, the template or the nodes of the service's tasks change. When the label
or the service is removed, it removes the backup job.
"""

import datetime as dt
import logging
from collections.abc import Iterator

from msgspec.structs import replace

from common.errors import ShoalError
from common.ids import IdGenerator
from common.model.extension_labels import SCHEDULE
from common.model.service import Service, ServiceSpec
from common.model.task import Task
from common.model.volume import CopyState, VolumeHome, VolumeRecord
from manager.api.services import store_new_service, store_service_update
from manager.backups.jobs.job_specs import backup_job_spec, service_volume_names
from manager.control.chunked_iteration import for_each_in_chunks
from manager.queries.backup_job_template import find_backup_template
from manager.queries.visibility import stack_of_service
from manager.specs import extensions, local_volumes
from manager.specs.backup_job_names import backup_job_name
from manager.specs.outdated_tasks import constraints
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds
from manager.volume_rules import consumers, homes, records, sharing

log = logging.getLogger(__name__)

SERVICES_PER_PASS = 20


class BackupJobs:
    """Loop of the leader that creates, updates and removes the backup jobs."""

    kinds: Kinds = frozenset({Service, Task, VolumeHome, VolumeRecord})

    def __init__(self, ids: IdGenerator) -> None:
        self._ids = ids
        # Service id -> possible names of the template for the service's backup job.
        self._templates: dict[str, tuple[str, ...]] = {}
        self._names: dict[str, str] = {}  # service id -> service name, for services with backups
        # Ids of services whose backup jobs have to be checked. They have or had the label
        # `shoal.backup`.
        self._dirty: dict[str, None] = {}

    def load_state(self, view: View) -> Iterator[None]:
        self._templates, self._names, self._dirty = {}, {}, {}
        yield from for_each_in_chunks(view.find(Service), self._note)
        for service in view.find(Service):
            if extensions.parse_stored(service.spec).backup_of:
                self._job_changed(view, service)

    def _job_changed(self, view: View, job: Service) -> None:
        """Mark the service that `job` backs up, so that its backup job is checked.

        The service may have lost its label `shoal.backup` while there was no leader. If it was
        deleted, its name is used instead of its id.
        """
        name = extensions.parse_stored(job.spec).backup_of
        found = view.find(Service, name=name.lower())
        for id in [service.id for service in found] or [name]:
            self._names.setdefault(id, name)
            self._dirty[id] = None

    def on_event(self, event: Event) -> None:
        match event.object:
            case Task() as task:
                old = event.old
                if task.service_id in self._names and (
                    not isinstance(old, Task)
                    or event.action == "remove"  # of split files, a slot has those of its last task
                    or old.node_id != task.node_id
                    or old.desired_state.to_run != task.desired_state.to_run
                ):
                    self._dirty[task.service_id] = None
            case VolumeHome(service_id=id) if id in self._names:
                self._dirty[id] = None
            case VolumeRecord() as record:
                # Files that are given up have no users any more.
                before = event.old.copies if isinstance(event.old, VolumeRecord) else ()
                names = {user for copy in (*before, *record.copies) for user in copy.users}
                is_lost = record.is_outdated or any(copy.is_lost for copy in record.copies)
                # A service is no user while its first task waits, or while it is scaled to 0.
                is_for_all = is_lost or _has_home_again(event.old, record)
                self._dirty |= {
                    id: None
                    for id, name in self._names.items()
                    if is_for_all or name.lower() in names
                }
            case Service() as service:
                if event.action == "remove":
                    self._forget(service)
                else:
                    self._note(service)

    def _note(self, service: Service) -> None:
        found = extensions.parse_stored(service.spec)
        if found.backup is not None and not service.pending_delete:
            by = tuple(extensions.candidate_service_names(service.spec, found.backup.by))
            self._templates[service.id] = by
            self._names[service.id] = service.spec.name
            self._dirty[service.id] = None
        elif service.id in self._names:
            self._dirty[service.id] = None
        own = service.spec.name.lower()
        for id, names in self._templates.items():
            if own in names or own == backup_job_name(self._names[id]).lower():
                self._dirty[id] = None

    def _forget(self, service: Service) -> None:
        self._note(replace(service, pending_delete=True))

    @property
    def is_dirty(self) -> bool:
        return bool(self._dirty)

    @property
    def wake_at(self) -> dt.datetime | None:
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        for id in list(self._dirty)[:SERVICES_PER_PASS]:
            if tx.is_full:
                return
            del self._dirty[id]
            try:
                self._update_job(tx, id, now)
            except ShoalError as error:  # a user's wrong settings must not stop the leader
                log.warning("cannot back up service %s: %s", self._names.get(id, id), error)

    def _update_job(self, tx: Tx, id: str, now: dt.datetime) -> None:
        service = tx.get(Service, id)
        name = service.spec.name if service is not None else self._names.get(id, "")
        job = find_system_job(tx, name, backup_job_name(name))
        wants = service is not None and not service.pending_delete
        if service is None or not wants or extensions.parse_stored(service.spec).backup is None:
            self._templates.pop(id, None)
            self._names.pop(id, None)
            if job is not None:
                tx.put(replace(job, pending_delete=True))
            return
        volumes = service_volume_names(service, job)
        # The job would create an empty volume, and make that the newest backup. `shoal why` reports
        # both cases.
        if local_volumes.backup_blocker(service) or _lacks_files(tx, service, volumes):
            if job is not None:
                tx.put(replace(job, pending_delete=True))
            return
        template, nodes = find_backup_template(tx, service), _nodes(tx, service)
        if template is None or not nodes or not volumes:
            # Keep the job as it is: the volumes may still be on the nodes of earlier tasks.
            return
        spec = backup_job_spec(service, template.spec, nodes, job)
        if job is not None and stack_of_service(job.spec) != stack_of_service(spec):
            # Its earlier revisions and logs must not reach the roles of another stack.
            tx.put(replace(job, pending_delete=True))
            job = None
        if job is None:
            job = store_new_service(tx, self._ids.new(), spec, now)
        else:
            # Keep the current `force_update`. A new value would start another run, because a forced
            # update of the job means "back up now".
            forced = job.spec.task_template.force_update
            task = replace(spec.task_template, force_update=forced)
            job = store_service_update(tx, job, replace(spec, task_template=task), now)
        tx.put(replace(job, credentials=template.credentials))


def is_job_outdated(view: View, service: Service, template: Service, job: Service | None) -> bool:
    """Whether the loop should have created `job`, or changed its nodes, volumes or schedule."""
    volumes, nodes = service_volume_names(service, job), _nodes(view, service)
    if not nodes or not volumes or _lacks_files(view, service, volumes):
        return False
    if job is None:
        return True
    wanted = backup_job_spec(service, template.spec, nodes, job)
    return _coverage(job.spec) != _coverage(wanted)


def _has_home_again(old: object, new: VolumeRecord) -> bool:
    """Whether a task has started a volume anew whose files were given up."""
    return isinstance(old, VolumeRecord) and bool(old.key and not old.home and new.home)


def _coverage(job: ServiceSpec) -> tuple[object, ...]:
    volumes = {mount.source for mount in local_volumes.volume_mounts(job.task_template)}
    return constraints(job.task_template), volumes, job.labels.get(SCHEDULE)


def find_system_job(view: View, service: str, name: str) -> Service | None:
    """Return the job `name` that the cluster created for `service`, or None."""
    for job in view.find(Service, name=name.lower()):
        if extensions.parse_stored(job.spec).backup_of == service and not job.pending_delete:
            return job
    return None


def _lacks_files(view: View, service: Service, volumes: tuple[str, ...]) -> bool:
    """Whether the files of a volume of `service` are lost, given up, or perhaps not the newest."""
    for record in (records.get(view, volume) for volume in volumes):
        if (
            not record.is_outdated
            and sharing.sharing_mode(view, service, record) is sharing.SharingMode.EACH
        ):
            continue  # it has no home, and the other nodes still have their files
        own = [copy for copy in record.copies if consumers.consumer_name(service) in copy.users]
        own = own or record.copies_in_state(CopyState.USED)
        is_given_up = bool(record.key) and not record.home
        if is_given_up and (nodes := _nodes(view, service)):  # a file server gives it no new home
            is_given_up = not all(
                records.has_driver_or_options(view, record.id, id) for id in nodes
            )
        if record.is_outdated or is_given_up or any(copy.is_lost for copy in own):
            return True
    return False


def _nodes(view: View, service: Service) -> set[str]:
    """Return the ids of the nodes that have the volumes of `service`."""
    found = homes.locate_all(view, service, local_volumes.initial_slots(service)[0])
    if at_home := {location.node_id for location in found if location.node_id}:
        return at_home if len(at_home) == 1 else set()  # no node has all the files
    tasks = view.find(Task, service_id=service.id)
    # Nobody has said that each node has files of its own.
    if sharing.volume_records_for_slot(view, service, 1):
        tasks = [task for task in tasks if task.slot == 1]
    return {t.node_id for t in tasks if t.node_id and t.desired_state.to_run}
