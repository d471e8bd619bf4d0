"""Asks the cluster what it knows about the paths of a stack."""

from collections.abc import Mapping, Sequence
from urllib.parse import quote

import msgspec

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, if_found
from cli.project_paths import decisions
from cli.project_paths.decisions import Deployed
from cli.project_paths.mounts import may_be_created
from cli.project_paths.uses import Use, binds_of
from common.compose.containers import Spec
from common.compose.stack_labels import paths_of
from common.model.extension_labels import STACK
from common.model.host_paths import PATHS_MAX, NodePaths


def read_deployed(client: Client, stack: Spec, uses: Mapping[str, Sequence[Use]]) -> Deployed:
    """Raises CliError and Invalid."""
    route = f"/shoal/stacks/{quote(stack['Name'], safe='')}"
    history = if_found(lambda: client.get(f"{route}/deployments")) or {}
    labels = (if_found(lambda: client.get(route)) or {}).get("Labels") or {}
    services = client.get("/services", filters={"label": [f"{STACK}={stack['Name']}"]})
    homes = if_found(lambda: client.get("/shoal/volume-homes")) or ()
    deployed = Deployed(
        decisions=paths_of(labels),
        services=[service["Spec"] for service in services],
        homes={home["Volume"] for home in homes},
        is_old=not history.get("TakesProjectFiles"),
    )
    if deployed.is_old:
        return deployed
    binds = (mount for service in stack["Services"] for mount in binds_of(service))
    sources = {mount["Source"] for mount in binds if may_be_created(mount)}
    for path, (use, *_) in uses.items():
        if path in deployed.decisions:
            sources.discard(use.mount["Source"])
        else:
            sources |= {
                use.mount["Source"],
                *decisions.earlier_sources(path, uses, stack, deployed),
            }
    asked = sorted(source for source in sources if source.startswith("/"))
    return deployed._replace(asked=asked, nodes=_ask_nodes(client, asked))


def _ask_nodes(client: Client, sources: list[str]) -> list[NodePaths]:
    nodes: dict[str, NodePaths] = {}
    for start in range(0, len(sources), PATHS_MAX):
        try:
            rows = client.post("/shoal/nodes/paths", {"Paths": sources[start : start + PATHS_MAX]})
        except ApiError as error:
            if error.status == 403:  # this role may not use bind mounts either
                return []
            raise
        for row in msgspec.convert(rows, list[NodePaths]):
            known = nodes.get(row.node_id, row)
            nodes[row.node_id] = msgspec.structs.replace(
                row, found=known.found | row.found, unknown=known.unknown or row.unknown
            )
    return list(nodes.values())
