"""Asks the cluster what it knows about the paths of a stack."""

from collections.abc import Mapping, Sequence

import msgspec

from cli.client.client import Client
from cli.client.deployed_stack import stack_path
from cli.client.errors import ApiError, ignore_not_found
from cli.project_paths import mount_planner
from cli.project_paths.mount_planner import DeployedPaths
from cli.project_paths.relative_mounts import RelativeMount, bind_mounts
from cli.project_paths.rewrite_mounts import looks_like_data_directory
from common.compose.container_spec import Spec
from common.compose.stack_labels import decode_mount_decisions
from common.compose.swarm_ignored_keys import DeployedStack
from common.model.host_paths import PATHS_MAX, PathsFoundOnNode


def fetch_deployed_paths(
    client: Client, stack: Spec, uses: Mapping[str, Sequence[RelativeMount]], running: DeployedStack
) -> DeployedPaths:
    """Add what the nodes and volumes have to what `running` says. Raises CliError and Invalid."""
    homes = client.get("/shoal/volume-homes")
    deployed = DeployedPaths(
        decisions=decode_mount_decisions(running.labels),
        services=list({**running.still_removed, **running.services}.values()),
        homes={home["Volume"] for home in homes},
    )
    binds = (mount for service in stack["Services"] for mount in bind_mounts(service))
    sources = {mount["Source"] for mount in binds if looks_like_data_directory(mount)}
    for path, (use, *_) in uses.items():
        if path in deployed.decisions:
            sources.discard(use.mount["Source"])
        else:
            sources |= {
                use.mount["Source"],
                *mount_planner.previous_bind_sources(path, uses, stack, deployed),
            }
    asked = sorted(source for source in sources if source.startswith("/"))
    deployed = deployed._replace(asked=asked, nodes=_query_nodes(client, asked))
    if not running.checks_losses:  # this leader compares no files
        return deployed
    former = _query_former_files(client, stack["Name"], uses, deployed)
    return deployed._replace(former_files=former)


def is_volume_empty(client: Client, name: str) -> bool:
    """Return whether the nodes have just found no byte in any copy of a volume."""
    found = client.get("/shoal/volumes", filters={"name": [name]}, size=True)["Volumes"]
    copies = [copy for copy in found if copy["Name"] == name]
    return bool(copies) and all(copy["IsMeasured"] and copy["Size"] == 0 for copy in copies)


def _query_former_files(
    client: Client, stack: str, uses: Mapping[str, Sequence[RelativeMount]], deployed: DeployedPaths
) -> dict[str, set[str]]:
    """Return the files that each returning volume had, and those of the paths that it replaces."""
    mounted = deployed.mounted_paths()
    former: dict[str, set[str]] = {}
    for path, decision in deployed.decisions.items():
        if decision.kind != "volume" or path not in uses or path in mounted:
            continue
        targets = {use.mount["Target"] for use in uses[path]}
        replaced = [old for old in mounted if old not in uses and mounted[old] & targets]
        former[path] = {
            name for each in (path, *replaced) for name in _query_files(client, stack, each)
        }
    return former


def _query_files(client: Client, stack: str, path: str) -> list[str]:
    # With --rename-volume, a new stack has decisions, too.
    found = ignore_not_found(lambda: client.get(stack_path(stack), files=path))
    return found.get("Files", []) if found else []


def _query_nodes(client: Client, sources: list[str]) -> list[PathsFoundOnNode]:
    nodes: dict[str, PathsFoundOnNode] = {}
    for start in range(0, len(sources), PATHS_MAX):
        try:
            rows = client.post("/shoal/nodes/paths", {"Paths": sources[start : start + PATHS_MAX]})
        except ApiError as error:
            if error.status == 403:  # this role may not use bind mounts either
                return []
            raise
        for row in msgspec.convert(rows, list[PathsFoundOnNode]):
            known = nodes.get(row.node_id, row)
            nodes[row.node_id] = msgspec.structs.replace(
                row, found=known.found | row.found, unknown=known.unknown or row.unknown
            )
    return list(nodes.values())
