"""Decides which pages and published ports of a service have to go on answering. Does no I/O.

An answer is remembered until the user gives it up, or the release that gave it is undone. So a
release that fails cannot lower the bar for the next one.
"""

import datetime as dt
from collections.abc import Mapping

from common.model import routes
from common.model.base import ZERO_TIME
from common.model.deployment import RUNNING, Deployment
from common.model.extension_labels import STACK
from common.model.service import Service, ServiceBaseline
from manager.routes.listing import service_routes
from manager.store.view import View

SCHEMES = ("http", "https")

Answers = Mapping[str, dt.datetime]  # see `ServiceBaseline`


def page_url(scheme: str, host: str, path: str, check: str) -> str:
    """The scheme counts: a redirect to HTTPS says nothing about the page behind it."""
    return f"{scheme}://{host}{routes.health_check_path(path, check)}"


def port_name(service: Service, published: int, target: int) -> str:
    """A port whose number each node chooses anew is known by its target."""
    is_fixed = any(port.published_port == published for port in service.endpoint.ports)
    return f"{published if is_fixed else target}/tcp"


def http_port_name(published: int) -> str:
    return f"{published}/http"


def stored_answers(view: View, service_id: str) -> Answers:
    baseline = view.get(ServiceBaseline, service_id)
    return {} if baseline is None else baseline.answers


def running_deployment(view: View, service: Service) -> Deployment | None:
    deployments = view.find(Deployment, stack=service.spec.labels.get(STACK, ""))
    return next((deployment for deployment in deployments if deployment.state == RUNNING), None)


def updated_answers(view: View, service: Service, known: Answers, seen: Answers) -> Answers:
    """Return what `service` has to answer from now on. `seen` are its latest good answers."""
    if cutoff := _given_up_since(view, service):
        return {name: since for name, since in known.items() if since < cutoff}
    restart = _last_restart(view, service)
    seen = {name: at for name, at in seen.items() if at >= restart}
    offered = _offered(service)
    return {name: since for name, since in {**seen, **known}.items() if name in offered}


def gives_up_answers(deployment: Deployment) -> bool:
    return deployment.no_compare or bool(deployment.rollback_to)


def _last_restart(view: View, service: Service) -> dt.datetime:
    """Return when the last change has ended that gave answers up. Earlier results do not count."""
    history = view.find(Deployment, stack=service.spec.labels.get(STACK, ""))
    ends = [deployment.finished_at for deployment in history if gives_up_answers(deployment)]
    if service.update_status is not None and service.update_status.state == "rollback_completed":
        ends.append(service.update_status.completed_at)
    return max(filter(None, ends), default=ZERO_TIME)


def _given_up_since(view: View, service: Service) -> dt.datetime | None:
    """Return the time from which answers do not count for the change in progress, if any."""
    deployment = running_deployment(view, service)
    if deployment is not None and deployment.no_compare:
        return ZERO_TIME
    if deployment is not None and deployment.rollback_to:
        history = view.find(Deployment, stack=deployment.stack)
        return min(later.created_at for later in history if later.number > deployment.rollback_to)
    status = service.update_status
    if status is not None and status.state == "rollback_started" and service.revisions:
        return service.revisions[-1].at
    return None


def _offered(service: Service) -> set[str]:
    pages = {
        page_url(scheme, route.host, route.path, route.check)
        for route in service_routes(service)
        for scheme in SCHEMES
        if route.check != routes.CHECK_OFF
    }
    for port in service.endpoint.ports:
        number = port.published_port or port.target_port
        pages |= {f"{number}/tcp", http_port_name(number), page_url("http", f":{number}", "", "")}
    return pages
