"""Names the releases that start beside their old tasks, but that their front cannot check.

It reads the rehearsal of a deployment, which has the new specs and the old tasks. Does no I/O.
"""

import contextlib
import re
from collections.abc import Iterator

from common.errors import Invalid
from common.model import project_mounts
from common.model.extension_labels import ROUTE
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.stack import StackSpec
from manager.deployments.service_order import is_one_time_job
from manager.orchestrator import update
from manager.queries.pull_credentials import image_repository
from manager.store.view import View
from manager.verdicts import fronts

# The directive of an `upstream` of nginx. `keepalive_timeout` is about visitors.
_KEEPALIVE = re.compile(rb"\bkeepalive\s+[1-9]\d*\s*(local\s*)?;")
_COMMENT = re.compile(rb"#.*")


def warnings(wanted: View, asked: StackSpec) -> Iterator[str]:
    services = [each for spec in asked.services for each in wanted.find(Service, name=spec.name)]
    for service in services:
        if ROUTE in service.spec.labels or service.spec.mode.is_job:
            continue
        if not (update.is_start_first(service) and fronts.has_outdated_tasks(wanted, service)):
            continue
        routed = fronts.routed_dependents(wanted, service)
        reasons = [_obstacle(wanted, service, front, services) for front in routed]
        if reasons and all(reasons):
            yield (
                f"the release of {service.spec.name} is not checked before its old tasks stop, "
                f"because {reasons[0]}"
            )


def _obstacle(view: View, service: Service, front: Service, deployed: list[Service]) -> str:
    if not update.keeps_old_task_on_failure(service):
        return "its failure_action is continue"
    for job in (other for other in deployed if is_one_time_job(other.spec)):
        if service in fronts.with_dependencies(view, job):
            return f"{job.spec.name} runs only after it"
    if _reuses_connections(view, front):
        return f"{front.spec.name} can go on using its open connections to them"
    return ""


def _reuses_connections(view: View, front: Service) -> bool:
    """Whether the spec shows that. Settings within an image are not seen."""
    if image_repository(front.spec.task_template).rpartition("/")[2] == "caddy":
        return True
    return any(_KEEPALIVE.search(_COMMENT.sub(b"", text)) for text in _settings(view, front))


def _settings(view: View, front: Service) -> Iterator[bytes]:
    container = front.spec.task_template.container_spec
    if container is None:
        return
    configs = (view.get(Config, reference.config_id) for reference in container.configs)
    yield from (config.spec.data for config in configs if config is not None)
    secrets = {each.secret_name: view.get(Secret, each.secret_id) for each in container.secrets}
    for mount in project_mounts.from_spec(container):
        if "etc/nginx" not in mount.target:  # the files of the site can be large
            continue
        parts = (secrets.get(name) for name in mount.secrets)
        with contextlib.suppress(Invalid):
            files = project_mounts.unpack([part.spec.data for part in parts if part is not None])
            yield from (file.data for file in files if file.data)
