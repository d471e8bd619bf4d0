"""Marks the services of one file that run one image in several roles, such as web and worker.

By their specs alone, they look like a service and its renamed copy, of which one has to wait. Only
their file shows that both are meant to run, so a label keeps that fact with each spec.
"""

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from common.model.extension_labels import VOLUMES_WITH
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec
from common.volumes import service_kind
from manager.volume_rules.consumers import image_repo_and_digest


def label_sibling_services(specs: Sequence[ServiceSpec]) -> tuple[ServiceSpec, ...]:
    """Label the services that have one command and one volume, but different environments.

    A presumed database is labelled with the other services on its data, as it may be their sidecar.
    """
    groups: dict[object, dict[str, frozenset[str]]] = defaultdict(dict)
    servers: dict[str, set[str]] = defaultdict(set)
    presumed: dict[str, str] = {}
    for spec in specs:
        container = spec.task_template.container_spec or ContainerSpec()
        kind = service_kind.classify_spec(spec)
        data = kind.data_mounts
        if kind.data is not None:
            servers[kind.data.mount.source].add(spec.name.lower())
            if kind.is_presumed:
                presumed[spec.name.lower()] = kind.data.mount.source
        for mount in container.mounts:
            if mount.source and not mount.read_only and not data:
                for image in image_repo_and_digest(container.image):
                    program = image, container.command, container.args, mount.source.rstrip("/")
                    groups[program][spec.name.lower()] = frozenset(container.env)
    siblings: dict[str, set[str]] = defaultdict(set)
    for name, source in presumed.items():
        siblings[name] = servers[source] - {name}
    for group in groups.values():
        for name, environment in group.items():
            siblings[name] |= {other for other in group if group[other] != environment}
    return tuple(
        replace(spec, labels=spec.labels | {VOLUMES_WITH: ",".join(sorted(names))})
        if (names := siblings[spec.name.lower()])
        else spec
        for spec in specs
    )
