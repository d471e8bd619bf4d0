"""Says what each route does, in the words of audit records, and whether that is recorded."""

import functools
import re

import msgspec

Key = tuple[str, str]  # method and path, without the patterns of placeholders

# Routes whose method says that they change something -> why only their refusals are recorded
NOT_RECORDED: dict[Key, str] = {
    ("POST", "/shoal/verdict"): "only waits",
    ("POST", "/auth"): "only checks a login",
    ("POST", "/containers/{id}/wait"): "only waits",
    ("POST", "/containers/{id}/resize"): "only tells the size of a terminal",
    ("POST", "/exec/{id}/resize"): "only tells the size of a terminal",
    ("POST", "/shoal/exec/{id}/resize"): "only tells the size of a terminal",
    ("POST", "/exec/{id}/start"): "the creation of the exec is recorded, with its command",
    ("POST", "/shoal/exec/{id}/start"): "the creation of the exec is recorded, with its command",
    ("POST", "/session"): "only offers the client's files to a build",
    ("POST", "/shoal/nodes/paths"): "only looks",
    ("POST", "/shoal/network/probe"): "only measures",
    ("POST", "/shoal/network/audit"): "only compares",
}
# Recorded even if they are reads, or if a transaction has recorded a part of what they do
ALWAYS = {
    ("GET", "/swarm/unlockkey"),
    ("GET", "/shoal/swarm/backup"),
    ("POST", "/shoal/swarm/backup-key"),
    ("GET", "/containers/{id}/archive"),
    ("GET", "/containers/{id}/export"),
    ("GET", "/containers/{id}/attach/ws"),
    ("POST", "/networks/prune"),
    ("DELETE", "/shoal/volumes/{name}"),
    ("POST", "/shoal/volumes/{name}/move"),
    ("POST", "/shoal/volumes/{name}/return"),
    ("POST", "/shoal/services/{id}/restore"),
    ("DELETE", "/shoal/volumes/{name}/change"),
    ("POST", "/shoal/stacks/{name}/run"),
    ("POST", "/shoal/stacks/{name}/stop"),
    ("POST", "/shoal/stacks/{name}/start"),
    ("POST", "/shoal/alerts/{name}/test"),
    ("GET", "/shoal/backups/kit"),
    ("POST", "/shoal/backups/run"),
    ("POST", "/shoal/backups/check"),
    ("POST", "/shoal/backups/restore"),
    ("POST", "/shoal/backups/restore-path"),
    ("POST", "/shoal/backups/copy-from"),
    ("POST", "/shoal/nodes/{id}/recover"),
}
# Other routes ignore the parameter dryRun, so it must not keep them out of the log.
WITH_DRY_RUN = {
    ("POST", "/services/create"),
    ("POST", "/services/{id}/update"),
    ("POST", "/services/{id}/rebalance"),
    ("POST", "/nodes/{id}/update"),
    ("POST", "/nodes/{id}/rebalance"),
    ("POST", "/shoal/stacks/{name}"),
    ("POST", "/shoal/stacks/{name}/deployments"),
    ("POST", "/shoal/stacks/{name}/rollback"),
    ("POST", "/swarm/init"),
    ("POST", "/shoal/swarm/restore"),
    ("POST", "/shoal/swarm/recover"),
    ("POST", "/shoal/nodes/recover"),
}
# Reads that answer with secrets only if a flag asks for them -> that flag, and their action then
_SECRETS_BY_FLAG: dict[Key, tuple[str, str]] = {
    ("GET", "/shoal/stacks/{name}"): ("inputs", "read-variables"),
}
# Kind and action of the routes whose paths do not tell them
_WORDS: dict[Key, tuple[str, str]] = {
    ("GET", "/swarm/unlockkey"): ("swarm", "unlock-key"),
    ("GET", "/containers/{id}/archive"): ("container", "copy-from"),
    ("PUT", "/containers/{id}/archive"): ("container", "copy-to"),
    ("GET", "/containers/{id}/attach/ws"): ("container", "attach"),
    ("DELETE", "/shoal/volumes/{name}/change"): ("volume", "cancel"),
    ("POST", "/shoal/backups"): ("backup", "enable"),
    ("DELETE", "/shoal/backups"): ("backup", "disable"),
    ("POST", "/shoal/routes/{host}/maintenance"): ("maintenance", "update"),
    ("DELETE", "/shoal/routes/{host}/maintenance"): ("maintenance", "remove"),
    ("POST", "/commit"): ("container", "commit"),
    ("POST", "/images/create"): ("image", "pull"),
    ("POST", "/build"): ("image", "build"),
    ("POST", "/grpc"): ("image", "build"),
    ("POST", "/shoal/stacks/{name}"): ("stack", "deploy"),
    ("POST", "/shoal/stacks/{name}/deployments"): ("stack", "deploy"),
}
_BY_METHOD = {"GET": "read", "HEAD": "read", "DELETE": "remove", "PUT": "update", "POST": "create"}


class AuditAction(msgspec.Struct, frozen=True):
    """What a route does. Its refusals are recorded in any case."""

    kind: str
    action: str
    is_recorded: bool
    is_always_recorded: bool
    has_dry_run: bool
    secrets_flag: str = ""  # with this parameter, a read is recorded, as `secrets_action`
    secrets_action: str = ""


@functools.cache
def action_for_route(method: str, path: str) -> AuditAction:
    """Return what a route does: POST /containers/{id}/start is the action start of a container."""
    key = method, re.sub(r"\{(\w+):[^}]*\}", r"{\1}", path)
    first, *rest = (word for word in key[1].split("/") if word not in ("", "shoal"))
    last = rest[-1] if rest and "{" not in rest[-1] and rest[-1] != "json" else ""
    action = last if last and method != "DELETE" else _BY_METHOD.get(method, "read")
    kind, action = _WORDS.get(key, (re.sub(r"(?<!s)s$", "", first), action))
    is_mutating = method not in ("GET", "HEAD") and key not in NOT_RECORDED
    return AuditAction(
        kind,
        action,
        is_mutating or key in ALWAYS,
        key in ALWAYS,
        key in WITH_DRY_RUN,
        *_SECRETS_BY_FLAG.get(key, ("", "")),
    )
