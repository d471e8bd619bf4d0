"""Says what a cluster still needs after `shoal node add`, to outlast the loss of a machine."""

import shlex
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from cli.machines.cluster_join import hostname
from cli.output.format import truncated_list


def next_steps(
    nodes: Mapping[str, Any], added: Mapping[str, str], hosts: Collection[str]
) -> Iterator[str]:
    """Yield lines of advice. `added` has [USER@]HOST by node id; `hosts` are those of routes."""
    managers = [id for id, node in nodes.items() if node["Spec"]["Role"] == "manager"]
    ready = (id for id, node in nodes.items() if node["Status"]["State"] == "ready")
    workers = sorted((id for id in ready if id not in managers), key=lambda id: id not in added)
    missing = max(3 - len(managers), 0)
    chosen = workers[:missing] if len(workers) >= missing else []
    if chosen or missing == 1:
        has = "two managers" if missing == 1 else "one manager"
        yield f"The cluster has {has}, but it takes three to tolerate a failure."
    if chosen:
        names = [hostname(node) for node in nodes.values()]
        typed = (name if names.count(name := hostname(nodes[id])) == 1 else id for id in chosen)
        yield f"To get three: shoal node promote {shlex.join(typed)}"
        if logins := [added[id] for id in chosen if id in added]:
            more = ",".join(f"ssh://{login}" for login in logins)
            is_root = all(login.startswith("root@") for login in logins)
            group = "" if is_root else " (their users have to be root, or in the group shoal)"
            yield f"Then add them to SHOAL_HOST{group}: {more}"
    elif missing == 1:
        yield "To add a third: shoal node add --manager HOST"
    if hosts and added:
        machines = truncated_list([hostname(nodes[id]) for id in added])
        records = f"the DNS records of {truncated_list(sorted(hosts))}"
        yield f"Add the public addresses of {machines} to {records}."
