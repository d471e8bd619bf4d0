"""Lists the names in a service's labels that loops look up again and again. Does no I/O.

Such a name means STACK_NAME if that exists, and otherwise NAME. So the creation or removal of one
object can change what another service does, although its spec stays the same.
"""

from collections.abc import Iterator
from typing import NamedTuple

from common.model import extension_labels as labels
from common.model.secret import Secret
from common.model.service import Service, ServiceSpec
from common.protocol import route_options
from manager.queries.stacks import is_being_removed
from manager.specs import extensions
from manager.store.view import View

# What these labels name gets the service's volumes, or decides who may send it requests.
POWERFUL = (labels.BACKUP_BY, labels.ROUTE_CERT, labels.ROUTE_PASSWORD)


class LabelReference(NamedTuple):
    label: str
    kind: type[Service | Secret]
    name: str
    candidates: list[str]

    def resolve(self, view: View) -> Service | Secret | None:
        """Return the object that the name means once all removals have finished."""
        for name in self.candidates:
            for found in view.find(self.kind, name=name):
                assert isinstance(found, Service | Secret)
                is_job = isinstance(found, Service) and found.spec.mode.is_job
                if not is_being_removed(found) and (is_job or self.label != labels.BACKUP_BY):
                    return found
        return None


def find_label_references(spec: ServiceSpec) -> Iterator[LabelReference]:
    settings = extensions.parse_stored(spec)
    services = {
        labels.BACKUP_BY: [settings.backup.by] if settings.backup else [],
        labels.DEPENDS_ON: [one.name for one in settings.depends_on],
        labels.NEAR: [one.name for one in settings.near],
        labels.NEAR_PREFERRED: [one.name for one in settings.near_preferred],
        labels.APART: [one.name for one in settings.apart],
        labels.APART_PREFERRED: [one.name for one in settings.apart_preferred],
    }
    for label, names in services.items():
        for name in filter(None, names):
            yield LabelReference(
                label, Service, name, extensions.candidate_service_names(spec, name)
            )
    for named in route_options.secret_references(spec.labels):
        candidates = extensions.candidate_service_names(spec, named.text)
        yield LabelReference(named.option, Secret, named.text, candidates)


def current_and_rollback_specs(service: Service) -> list[ServiceSpec]:
    """Return the spec of `service`, and the one that a failed update can still bring back."""
    config, status = service.spec.update_config, service.update_status
    may_return = (
        config is not None
        and config.failure_action == "rollback"
        and (status is None or status.state in ("updating", "paused"))
    )
    previous = service.previous_spec
    return [service.spec, previous] if may_return and previous else [service.spec]
