"""Finds the object of a request, and the details that its audit record may show.

Only the parameters and fields that are named here are read, because others can hold secrets.
"""

import contextlib
import re
from typing import Any

import msgspec
from aiohttp import web

from common.errors import ShoalError
from common.model.extension_labels import STACK
from common.model.volume import VolumeRecord
from node.api.server.caller_permissions import task_if_visible
from node.api.server.daemon_interface import Backend
from worker.engine.model.container import Container

_PARAMETERS = (
    "name", "fromImage", "repo", "tag", "image", "path", "signal", "force", "slot", "node", "to",
    "all", "stack", "from", "allowEmpty", "port",
)  # fmt: skip
_FIELDS = ("Image", "Container", "Service", "User", "Privileged", "ForceNewCluster")


class AuditTarget(msgspec.Struct, frozen=True):
    name: str = ""
    id: str = ""
    stack: str = ""


def object_name_in_url(request: web.Request) -> str:
    """Return the name or id in the request's URL, or ""."""
    found, query = request.match_info, request.query
    in_path = found.get("id") or found.get("name") or found.get("host")
    return in_path or query.get("container") or query.get("fromImage") or query.get("name", "")


def find_target_object(
    daemon: Backend, kind: str, ref: str, *, by_prefix: bool = False
) -> AuditTarget:
    """Return the object that a client calls `ref`. If there is none, only the name is set."""
    if kind == "stack":
        return AuditTarget(ref, stack=ref)
    if ref and kind == "container":
        with contextlib.suppress(ShoalError):
            found = daemon.engine.find(ref)
            return AuditTarget(found.name, found.id, _stack_of_container(daemon, found))
    elif ref and daemon.manager is not None:
        # Imported on first use, because only managers need them.
        from manager.audit.change_recorder import display_name, object_stack
        from manager.store.tables import BY_NAME

        if (stored := BY_NAME.get(kind)) is not None:
            view = daemon.manager.store.view()
            named = view.find(stored.type, name=ref) if "name" in stored.indexes else []
            if by_prefix and not named and view.get(stored.type, ref) is None:
                begun = [one for one in view.all(stored.type) if one.id.startswith(ref)]
                named = begun if len(begun) == 1 else []
            if (object := view.get(stored.type, ref) or next(iter(named), None)) is not None:
                return AuditTarget(display_name(object), object.id, object_stack(view, object))
            if kind == "volume" and (record := view.get(VolumeRecord, ref)) is not None:
                return AuditTarget(ref, stack=object_stack(view, record))
    return AuditTarget(ref)


def _stack_of_container(daemon: Backend, container: Container) -> str:
    """Return the stack of a task's service. Only `stack deploy` also labels the containers."""
    if daemon.manager is not None and (task := task_if_visible(daemon, container)) is not None:
        from manager.audit.change_recorder import object_stack

        return object_stack(daemon.manager.store.view(), task)
    return (container.config.labels or {}).get(STACK, "")


async def json_body_fields(request: web.Request) -> dict[str, Any]:
    """Return the fields of a JSON body that the handler has read, by their names in lower case."""
    if request.content_type != "application/json" or not request.content.at_eof():
        return {}  # reading it could wait for the client
    try:
        return _fields(await request.read())
    except (web.HTTPException, ConnectionError):
        return {}


def created_object(
    daemon: Backend, kind: str, ref: str, body: dict[str, Any], response: web.StreamResponse | None
) -> AuditTarget:
    """Return the object that a request has created, or wanted to. `ref` is its name, if known."""
    answer = _fields(getattr(response, "body", None))
    named = ref or body.get("name") or answer.get("name") or answer.get("id")
    name = named if isinstance(named, str) else ""
    found = find_target_object(daemon, kind, name)
    stack = labels.get(STACK) if isinstance(labels := body.get("labels"), dict) else None
    # An object with this name in another stack must not get into a record of the sender's stack.
    return (
        AuditTarget(name, stack=stack) if isinstance(stack, str) and stack != found.stack else found
    )


def request_details(request: web.Request, kind: str, body: dict[str, Any], name: str) -> list[str]:
    """Return what else the request has asked for, one line for each parameter or field."""
    keys = (*_PARAMETERS, "t") if kind == "image" else _PARAMETERS  # elsewhere, t is a timeout
    found: dict[str, object]
    found = {key.capitalize(): ", ".join(request.query.getall(key, ())) for key in keys}
    found |= {key: body.get(key.lower(), "") for key in _FIELDS}
    found["Command"] = _program(body)
    return [
        f"{'Tag' if key == 'T' else key}: {'true' if value is True else value}"
        for key, value in found.items()
        if value and value != name and isinstance(value, str | bool)
    ]


def _program(body: dict[str, Any]) -> str:
    """Return the command in `body` without its arguments, which often have passwords."""
    parts = (body.get("entrypoint"), body.get("cmd"))
    words = [w for part in parts for w in (part if isinstance(part, list) else [part]) if w]
    if not words:
        return ""
    program = re.split(r"[\s=]", str(words[0]), maxsplit=1)[0]
    if program.startswith("-") or re.search("[:@]", program):  # for the image's entrypoint
        return "…"
    return program + (" …" if words != [program] else "")


def _fields(text: object) -> dict[str, Any]:
    if isinstance(text, bytes):
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            found = msgspec.json.decode(text, type=dict[str, Any])
            # Like the API, which ignores a null even if another spelling of its key has a value.
            return {key.lower(): value for key, value in found.items() if value is not None}
    return {}
