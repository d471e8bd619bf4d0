"""Checks that the object in a request's path is one that the caller can see."""

from collections.abc import Callable

from aiohttp import web

from common.errors import Hidden, NotFound
from node.api.cluster.on_leader import require_manager
from node.api.server.backend import Backend
from node.api.server.own_stacks import check_exec, task_of

Check = Callable[[Backend, str], object]


def _container(daemon: Backend, ref: str) -> None:
    try:
        container = daemon.engine.find(ref)
    except NotFound:
        raise NotFound(f"No such container: {ref}") from None  # without a similar name
    if task_of(daemon, container) is None:
        raise Hidden(f"No such container: {ref}")


def _exec(daemon: Backend, id: str) -> None:
    entry = daemon.engine.execs.find(id)
    check_exec(daemon, task_of(daemon, entry.container), privileged=entry.config.privileged)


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


def subject_check(
    method: str, path: str, *, is_allowed: bool
) -> Callable[[Backend, web.Request], None] | None:
    """Return the check that a route needs for a caller whose role `is_allowed` or not.

    Reads of the store need none, but transactions see all stacks, and so does the engine.
    """
    check = next((one for start, one in _CHECKS.items() if path.startswith(start)), None)
    creates = method == "POST" and path in _CREATING
    reads_store = method == "GET" and not path.startswith(_OF_THE_NODE)
    if check is None or creates or (is_allowed and reads_store):
        return None

    def run(daemon: Backend, request: web.Request) -> None:
        try:
            check(daemon, request.match_info.get("id") or request.match_info["name"])
        except NotFound as error:
            raise Hidden(str(error)) from None

    return run
