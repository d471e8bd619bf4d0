"""The least role of each route. A method says little: `export` and `unlockkey` are GETs.

Before a route moves below admin, check its handler. What it reads from the store is limited to the
caller's stacks, and its transactions are judged. What it takes from this node is not.
"""

from common.errors import Forbidden, NotFound
from common.model.access_control import AccessRole, Caller
from node.api.server.caller_permissions import HOW_TO_BUILD

_DISCOVER = """
    GET /_ping, HEAD /_ping, GET /version, GET /info, GET /events,
    GET /nodes, GET /nodes/{id}, GET /networks, GET /networks/{id},
    GET /services, GET /services/{id}, GET /tasks, GET /tasks/{id},
    GET /secrets, GET /secrets/{id}, GET /configs, GET /configs/{id},
    GET /shoal/stacks, GET /shoal/stacks/{name}, GET /shoal/routes, GET /shoal/whoami,
    GET /metrics
"""
_VIEW = """
    GET /services/{id}/logs, GET /services/{id}/history, GET /tasks/{id}/logs,
    GET /secrets/{id}/versions, GET /configs/{id}/versions, GET /volumes, GET /volumes/{name},
    GET /containers/json, GET /containers/{id}/json, GET /containers/{id}/logs,
    GET /containers/{id}/top, GET /containers/{id}/stats,
    GET /shoal/problems, GET /shoal/history, GET /shoal/watch, GET /shoal/usage,
    GET /shoal/diagnosis/{name}, GET /shoal/incidents, GET /shoal/node-resources,
    GET /shoal/usage-history, GET /shoal/route-traffic, GET /shoal/certificates,
    GET /shoal/stacks/{name}/deployments, GET /shoal/stacks/{name}/deployments/{number},
    GET /shoal/stacks/{name}/decisions,
    GET /shoal/acme, GET /shoal/volume-homes, GET /shoal/volumes, GET /shoal/audit,
    GET /shoal/backups, GET /shoal/backups/versions
"""
_DEPLOY = """
    POST /services/create, POST /services/{id}/update, DELETE /services/{id},
    POST /services/{id}/rebalance, POST /networks/create, DELETE /networks/{id},
    POST /secrets/create, POST /secrets/{id}/update, POST /secrets/{id}/versions,
    DELETE /secrets/{id}, POST /configs/create, POST /configs/{id}/update,
    POST /configs/{id}/versions, DELETE /configs/{id},
    POST /shoal/stacks/{name}, DELETE /shoal/stacks/{name}, POST /shoal/stacks/{name}/run,
    POST /shoal/stacks/{name}/deployments, POST /shoal/stacks/{name}/rollback,
    POST /shoal/stacks/{name}/stop, POST /shoal/stacks/{name}/start,
    POST /services/{id}/exec, POST /shoal/exec/{id}/start, GET /shoal/exec/{id}/stream,
    POST /shoal/exec/{id}/resize, GET /shoal/exec/{id}/json,
    POST /services/{id}/copy-from, POST /services/{id}/copy-to, POST /services/{id}/port-forward,
    POST /containers/{id}/exec, POST /exec/{id}/start, POST /exec/{id}/resize, GET /exec/{id}/json,
    POST /shoal/verdict, POST /auth, GET /distribution/{name:.+}/json,
    GET /distribution/{name:.+}/digest, POST /services/{id}/kill,
    GET /shoal/build-context,
    POST /build, POST /session, POST /shoal/images/share, DELETE /shoal/volumes/{name},
    DELETE /volumes/{name}, POST /shoal/backups/run, POST /shoal/backups/check,
    POST /shoal/routes/{host}/maintenance, DELETE /shoal/routes/{host}/maintenance
"""
_ADMIN = """
    POST /containers/create, DELETE /containers/{id}, POST /containers/{id}/start,
    POST /containers/{id}/stop, POST /containers/{id}/restart, POST /containers/{id}/kill,
    POST /containers/{id}/pause, POST /containers/{id}/unpause, POST /containers/{id}/rename,
    POST /containers/{id}/wait, POST /containers/{id}/resize, POST /containers/{id}/attach,
    GET /containers/{id}/attach/ws, POST /containers/{id}/update, HEAD /containers/{id}/archive,
    GET /containers/{id}/archive, PUT /containers/{id}/archive, GET /containers/{id}/changes,
    GET /containers/{id}/export, POST /commit, GET /images/json, POST /images/create,
    POST /images/load, GET /images/get, GET /images/{name:.+}/get, GET /images/{name:.+}/json,
    GET /images/{name:.+}/history, POST /images/{name:.+}/tag, DELETE /images/{name:.+},
    POST /grpc, POST /build/cancel,
    POST /networks/{id}/connect, POST /networks/{id}/disconnect, POST /volumes/create,
    PUT /volumes/{name}, PUT /shoal/volumes/{name:.+}/home,
    DELETE /shoal/volumes/{name:.+}/home, POST /shoal/volumes/{name:.+}/move,
    GET /shoal/volumes/{name}/change, DELETE /shoal/volumes/{name}/change,
    POST /shoal/volumes/{name}/return,
    POST /shoal/services/{id}/restore, GET /swarm, POST /swarm/init, POST /swarm/join,
    POST /swarm/leave, POST /swarm/unlock, GET /swarm/unlockkey, POST /swarm/update,
    GET /shoal/swarm/backup, POST /shoal/swarm/backup-key, POST /shoal/swarm/restore,
    GET /shoal/access, POST /shoal/access, DELETE /shoal/access/{name}, DELETE /nodes/{id},
    GET /shoal/alerts, POST /shoal/alerts, POST /shoal/alerts/{name}/test,
    DELETE /shoal/alerts/{name}, POST /shoal/backups, DELETE /shoal/backups,
    GET /shoal/backups/kit, POST /shoal/backups/restore,
    POST /shoal/backups/restore-path, POST /shoal/backups/copy-from,
    GET /shoal/backups/silent-homes, GET /shoal/nodes/{id}/recover, POST /shoal/nodes/{id}/recover,
    POST /shoal/nodes/{id}/fence,
    POST /nodes/{id}/update, POST /nodes/{id}/rebalance, GET /shoal/nodes/{id}/volumes,
    GET /shoal/nodes/{id}/drain, GET /shoal/nodes/{id}/moves,
    POST /shoal/network/probe, POST /shoal/certificates/{host}/renew,
    POST /shoal/acme/enable, POST /shoal/acme/disable, GET /images/search,
    POST /images/{name:.+}/push, POST /containers/prune, POST /images/prune, POST /volumes/prune,
    POST /networks/prune, POST /build/prune, GET /system/df,
    POST /shoal/swarm/recover, POST /shoal/nodes/recover, POST /shoal/nodes/paths,
    POST /shoal/network/audit, GET /images/{name:.+}/attestations, DELETE /containers/{id}/{link},
    * /containers/{id}/checkpoints{rest:(/.*)?}, GET /plugins/privileges, POST /plugins/{rest:.+},
    GET /plugins, GET /plugins/{name:.+}/json, DELETE /plugins/{name:.+}
"""

LEAST_ROLES = {
    " ".join(route.split()): role
    for role, routes in zip(AccessRole, (_DISCOVER, _VIEW, _DEPLOY, _ADMIN), strict=True)
    for route in routes.split(",")
}
# `inspect NAME` asks for one kind after the other, and goes on only after 404.
_LOOK_UPS = {
    "GET /images/{name:.+}/json": "image",
    "GET /plugins/{name:.+}/json": "plugin",
    "GET /volumes/{name}": "volume",
}


def required_role(method: str, path: str) -> AccessRole:
    """Return the least role of a route. One that is not listed is closed, and fails a test."""
    return LEAST_ROLES.get(f"{method} {path}", AccessRole.ADMIN)


def access_denied_error(
    caller: Caller, method: str, path: str, pulled: str
) -> Forbidden | NotFound:
    """Return the error for a route that is above the role of `caller`.

    `pulled` is the image that the request wants to pull, or "".
    """
    error = caller.missing_role_error(required_role(method, path))
    if kind := _LOOK_UPS.get(f"{method} {path}"):
        return NotFound(f"No such {kind} for this role: {error}")
    # buildx hides the refusal of /grpc, and tries to pull a builder of its own instead.
    is_build = path == "/grpc" or pulled.endswith("moby/buildkit")
    return Forbidden(f"{error}: {HOW_TO_BUILD}") if is_build else error
