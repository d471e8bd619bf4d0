"""Applies to a deployed spec only the difference between two others. Does no I/O.

So a change of variables leaves alone what `service update` or another client has changed.
"""

import copy
from collections.abc import Collection
from typing import Any

from common.compose.container_spec import Spec
from common.compose.swarm_ignored_keys import container_spec


def patch_service(deployed: Spec, before: Spec, after: Spec, named: Collection[str]) -> Spec:
    """Return `deployed` with the changes from `before` to `after`, as a deployment sends it.

    The variables in `named` get their value of `after` even if that is the same as before.
    """
    service: Spec = _patch(copy.deepcopy(deployed), before, after)
    container = container_spec(service)
    env = _env(deployed)
    old = _env(before)
    new = _env(after)
    for name in old.keys() | new.keys():
        if name not in new:
            env.pop(name, None)
        elif new[name] != old.get(name) or name in named:
            env[name] = new[name]
    if env == _env(deployed):  # another order would replace the tasks
        container["Env"] = container_spec(deployed).get("Env") or []
    else:
        container["Env"] = [env[name] for name in sorted(env)]
    _remove_results(service, after)
    return service


def _patch(deployed: Any, before: Any, after: Any) -> Any:
    if before == after:
        return deployed
    if not (isinstance(deployed, dict) and isinstance(after, dict)):
        return copy.deepcopy(after)
    before = before if isinstance(before, dict) else {}
    for key in before.keys() | after.keys():
        if key in after:
            if before.get(key) != after[key]:
                deployed[key] = _patch(deployed.get(key), before.get(key), after[key])
        elif isinstance(before[key], dict):  # others may have added to it
            deployed[key] = _patch(deployed.get(key), before[key], {}) or None
        else:
            deployed.pop(key, None)
    return deployed


def _remove_results(service: Spec, wanted: Spec) -> None:
    """Remove what the leader has filled in, and has to fill in again."""
    container = container_spec(service)
    container.pop("APISocket", None)
    container.pop("NetworkOf", None)
    container.pop("RestrictedImage", None)
    for secret in container.get("Secrets") or ():
        secret["SecretID"] = ""
    for config in container.get("Configs") or ():
        config["ConfigID"] = ""
    # The stack remembers which services have no number in the file, and keep their scale.
    asked = wanted.get("Mode", {}).get("Replicated")
    if asked is not None and "Replicas" not in asked and "Replicated" in service["Mode"]:
        service["Mode"] = {"Replicated": {}}


def _env(service: Spec) -> dict[str, str]:
    return {line.partition("=")[0]: line for line in container_spec(service).get("Env") or ()}
