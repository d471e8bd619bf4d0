"""Checks that the object of a request is one that the caller can see."""

import functools
from collections.abc import Callable

from aiohttp import web

from common.audit_context import current_audit_context
from common.errors import Hidden, Invalid, NotFound
from common.model import proxy_network
from common.model.access_control import Caller
from common.model.caller_context import acting_as, non_admin_caller
from common.model.extension_labels import STACK
from common.model.service import Service
from node.api.cluster.leader_routing import require_manager
from node.api.server import params
from node.api.server.caller_permissions import check_exec_allowed, task_if_visible
from node.api.server.daemon_interface import Backend

Check = Callable[[Backend, str], object]


def _container(daemon: Backend, ref: str) -> None:
    try:
        container = daemon.engine.find(ref)
    except NotFound:
        raise NotFound(f"No such container: {ref}") from None  # without a similar name
    if task_if_visible(daemon, container) is None:
        raise Hidden(f"No such container: {ref}")


def _exec(daemon: Backend, id: str) -> None:
    entry = daemon.engine.execs.find(id)
    check_exec_allowed(
        daemon, task_if_visible(daemon, entry.container), privileged=entry.config.privileged
    )


# The beginning of a route's path -> what raises NotFound unless the caller can see its object
_CHECKS: dict[str, Check] = {
    "/services/{id}": lambda daemon, ref: require_manager(daemon).api.services.get(ref),
    "/shoal/services/{id}": lambda daemon, ref: require_manager(daemon).api.services.get(ref),
    "/tasks/{id}": lambda daemon, ref: require_manager(daemon).api.tasks.get(ref),
    "/secrets/{id}": lambda daemon, ref: require_manager(daemon).api.secrets.get(ref),
    "/configs/{id}": lambda daemon, ref: require_manager(daemon).api.configs.get(ref),
    "/networks/{id}": lambda daemon, ref: require_manager(daemon).api.networks.get(ref),
    "/shoal/stacks/{name}": lambda daemon, ref: require_manager(daemon).api.stacks.get(ref),
    "/containers/{id}": _container,
    "/exec/{id}": _exec,
}
_CREATING = ("/shoal/stacks/{name}", "/shoal/stacks/{name}/deployments")
_OF_THE_NODE = ("/containers/", "/exec/")
# Clients look these up by themselves for a service with a route.
_OF_ROUTES = (proxy_network.PROXY, proxy_network.NETWORK_ID, proxy_network.NETWORK_NAME)


def visibility_check_for(
    method: str, path: str, *, is_allowed: bool
) -> Callable[[Backend, web.Request], None] | None:
    """Return the check that a route needs for a caller whose role `is_allowed` or not.

    Reads of the store need none, but transactions see all stacks, and so does the engine.
    """
    check = _check_of(path)
    creates = method == "POST" and path in _CREATING
    reads_store = method == "GET" and not path.startswith(_OF_THE_NODE)
    if check is None or creates or (is_allowed and reads_store):
        return None

    def run(daemon: Backend, request: web.Request) -> None:
        try:
            check(daemon, _ref(request))
        except NotFound as error:
            if _exists(daemon, check, _ref(request)):
                raise Hidden(str(error)) from None
            raise

    return run


def audit_cross_stack_read(
    daemon: Backend, path: str, request: web.Request, *, is_found: bool
) -> None:
    """Tell the audit log if a read of the store was aimed at another stack.

    Clients read before they change, and stop if they find nothing. So most attempts are reads.
    """
    caller, trail, ref = non_admin_caller(), current_audit_context(), _ref(request)
    if (
        caller is None
        or caller.can_access_stack("")
        or trail.is_forwarded
        or daemon.manager is None
    ):
        return
    if (check := _check_of(path)) is None:
        trail.aimed_at = _in_query(daemon, caller, path, request)
    elif not is_found and ref not in _OF_ROUTES and _exists(daemon, check, ref):
        trail.aimed_at = "" if _finds(daemon, check, ref) else ref
    if trail.aimed_at:
        trail.refusal = Hidden(
            f"{caller.permission_summary}, and has asked for {trail.aimed_at[:80]}"
        )


def _in_query(daemon: Backend, caller: Caller, path: str, request: web.Request) -> str:
    """Return the stack or service of others that a parameter or a filter names, or ""."""
    # Imported on first use, because only managers need them.
    from manager.queries import stacks, visibility

    try:
        filters = params.filters(request)
    except Invalid:
        return ""
    with acting_as(None):
        view = require_manager(daemon).store.view()
    labels = (text.partition("=") for text in filters.get("label", ()))
    named = {request.query.get("stack", ""), *(value for key, _, value in labels if key == STACK)}
    if others := {name for name in named if name and not caller.can_access_stack(name)}:
        return min(others.intersection(stacks.stack_names(view)), default="")
    names = filters.get("name", ()) if path == "/services" else filters.get("service", ())
    for name in (request.query.get("service", ""), *names):
        for service in filter(None, (view.get(Service, name), *view.find(Service, name=name))):
            if name not in _OF_ROUTES and not visibility.is_visible(service):
                return service.spec.name
    return ""


@functools.cache
def _check_of(path: str) -> Check | None:
    return next((one for start, one in _CHECKS.items() if path.startswith(start)), None)


def _ref(request: web.Request) -> str:
    return request.match_info.get("id") or request.match_info.get("name", "")


def _exists(daemon: Backend, check: Check, ref: str) -> bool:
    with acting_as(None):
        return _finds(daemon, check, ref)


def _finds(daemon: Backend, check: Check, ref: str) -> bool:
    try:
        check(daemon, ref)
    except (NotFound, Invalid):
        return False
    return True
