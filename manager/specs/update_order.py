"""Decides whether the new task of a slot may start before the old one has stopped.

Two database servers on the same files corrupt them, so a database stops first, whatever its spec
says. The orchestrator asks here, so this also holds for specs that earlier releases have stored.
"""

from collections.abc import Iterator

from common.model.extension_labels import NETWORK_OF, STACK
from common.model.service import Service, ServiceSpec
from common.volumes import service_kind
from common.volumes.service_kind import classify_service
from manager.specs import defaults, extensions, local_volumes, revisions


def requests_start_first(spec: ServiceSpec, *, rollback: bool = False) -> bool:
    if NETWORK_OF in spec.labels:  # two tasks in one namespace could not listen at the same port
        return False
    spec = defaults.with_default_update_order(spec)
    config = spec.rollback_config if rollback else spec.update_config
    return not spec.mode.is_job and defaults.update_rules(config).start_first


def is_start_first(service: Service, *, rollback: bool = False) -> bool:
    """Whether an update, or a rollback, stops an old task only after the new one runs."""
    spec = local_volumes.with_written_volumes(service)
    if not requests_start_first(spec, rollback=rollback):
        return False
    return not (database_volume(service) or _restarts_with_files(service))


def waits_for_loss_grace(service: Service) -> bool:
    """Whether the successor of a task on a lost node starts only when the loss grace has ended."""
    config = service.spec.update_config
    is_stored = config is not None and config.order == "stop-first"
    if is_stored and not revisions.current_revision(service).has_default_order:
        return True
    return local_volumes.writes_data(service) and not is_start_first(service)


def awaits_volume_check(service: Service) -> bool:
    """Whether a new task may start beside the old one only after its node has prepared it.

    The node then reports anew which volumes are unwritten, and that may change the order.
    """
    return any(volume.is_unwritten for volume in service.anonymous_volumes)


def _restarts_with_files(service: Service) -> bool:
    """Say whether the next task needs the container's own files, and start-first is a default."""
    spec, before = service.spec, service.previous_spec
    if STACK not in spec.labels or before is None or not defaults.starts_first_by_default(spec):
        return False
    if extensions.parse_stored(spec).volumes in (local_volumes.SHARED, local_volumes.ANYWHERE):
        return False
    if before.task_template.container_spec != spec.task_template.container_spec:
        return False
    return classify_service(service).is_stateful


def database_volume(service: Service) -> str:
    """Return a volume or directory that no two database servers of `service` may share, or ""."""
    container = local_volumes.effective_template(service).container_spec
    if container is None or not container.mounts:
        return ""
    if extensions.parse_stored(service.spec).volumes == local_volumes.SHARED:
        return ""
    sources = {mount.source for mount in container.mounts if not mount.read_only}
    per_task = local_volumes.VolumeScope.TASK
    sources -= {v.name for v in local_volumes.task_volumes(service, 1) if v.scope is per_task}
    if local_volumes.may_be_cache(service.spec):
        sources -= local_volumes.unwritten_names(service)
    return next((source for source in _database_sources(service) if source in sources), "")


def _database_sources(service: Service) -> Iterator[str]:
    # The previous spec counts, because the new one may have an image whose name says nothing.
    for spec in filter(None, (service.spec, service.previous_spec)):
        template = local_volumes.effective_template(service, spec=spec.task_template)
        # The table's directory counts, too: the next image may have its data there.
        for image in (service_kind.stored_settings(service.image_env), None):
            kind = service_kind.classify(service.spec.labels, template.container_spec, image)
            yield from (mount.source for mount in kind.data_mounts)
