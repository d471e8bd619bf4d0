"""Decides what each relative path of a stack becomes. Does no I/O.

The decisions are stored in a label of the stack. So every checkout finds the same data, and a
rollback restores them together with the services.
"""

import posixpath
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from cli.project_paths.relative_mounts import (
    RelativeMount,
    bind_mounts,
    is_named_like_file,
    parent_directories,
)
from common.compose.container_spec import Spec
from common.compose.stack_labels import NAME_MAX, MountDecision, unique_name_for_path
from common.compose.swarm_ignored_keys import container_spec
from common.errors import Invalid
from common.model import project_mounts
from common.model.host_paths import PathsFoundOnNode

# With other characters, two paths could get one name, or that of a copy which a move sets aside.
_PLAIN = re.compile(r"\.(/(?!moved-to-|before-|restored-)[A-Za-z0-9_-]+)+")

MISSING_HERE = (
    "it was deployed, but is missing here; restore it, remove the mount, or, to keep what is "
    "deployed, add: --keep-files"
)

# What a checkout has at a path. A data file is written by a program. The console knows nothing.
Local = Literal["missing", "directory", "file", "data file", "unknown"]


class DeployedPaths(NamedTuple):
    """What the cluster knows about the paths of a stack."""

    decisions: Mapping[str, MountDecision] = {}
    services: Sequence[Spec] = ()
    homes: Collection[str] = ()  # names of volumes, and STACK:PATH for bind mounts
    nodes: Sequence[PathsFoundOnNode] = ()  # empty if they cannot be asked
    asked: Collection[str] = ()  # the paths that the nodes were asked for
    former_files: Mapping[str, Collection[str]] = {}  # names within paths that are mounted again

    def nodes_with_path(self, source: str) -> list[str]:
        return [node.hostname for node in self.nodes if source in node.found]

    def is_missing_on_all_nodes(self, source: str) -> bool:
        is_known = bool(self.nodes) and source in self.asked
        return is_known and not any(n.unknown or source in n.found for n in self.nodes)

    def mount_at(self, service: Spec, target: str) -> Spec:
        """Return what the deployed version of `service` mounts at `target`, or {}."""
        same = (one for one in self.services if one["Name"] == service["Name"])
        mounts = (mount for one in same for mount in container_spec(one).get("Mounts") or ())
        return next((mount for mount in mounts if mount.get("Target") == target), {})

    def mounted_paths(self) -> dict[str, set[str]]:
        """Return the targets of each path that a deployed service mounts."""
        targets: dict[str, set[str]] = {}
        for service in self.services:
            labels = container_spec(service).get("Labels") or {}
            for mount in project_mounts.from_label(labels.get(project_mounts.LABEL, "[]")):
                targets.setdefault(mount.source, set()).add(mount.target)
        return targets

    def has_volume(self, name: str) -> bool:
        return name in self.homes


def previous_bind_sources(
    path: str, uses: Mapping[str, Sequence[RelativeMount]], stack: Spec, deployed: DeployedPaths
) -> list[str]:
    """Return the sources with which the stack may have bound `path`, from whatever checkout.

    Releases up to 0.4.0 and `shoal migrate` store only absolute paths, and a removed stack leaves
    only its homes.
    """
    places = {(use.service["Name"], use.mount["Target"]) for use in uses[path]}
    binds = [
        (service["Name"], mount.get("Target"), mount["Source"])
        for service in deployed.services
        for mount in bind_mounts(service)
        if mount["Source"].endswith(_tail(path))
    ]
    if same := {source for name, target, source in binds if (name, target) in places}:
        return sorted(same)
    # The service or its target has changed, so only the end of the source can tell.
    prefix = f"{stack['Name'].lower()}:"
    sources = {source for _, _, source in binds} or {
        home.removeprefix(prefix) for home in deployed.homes if home.startswith(prefix)
    }
    own = uses[path][0].mount["Source"]
    others = {one["Source"] for service in stack["Services"] for one in bind_mounts(service)} - {
        own
    }
    others |= {one.source for one in deployed.decisions.values()}
    longer = tuple(_tail(other) for other in uses if len(_tail(other)) > len(_tail(path)))
    return sorted(
        source
        for source in sources - others
        if _tail(path) and source.endswith(_tail(path)) and not source.endswith(longer)
    )


def _tail(path: str) -> str:
    """Return the end that the absolute form of `path` has in every checkout."""
    return "".join(f"/{name}" for name in path.split("/")[1:] if name != "..")


class MountPlanner:
    """Decides the paths of a stack, each after the directories that contain it."""

    def __init__(
        self,
        stack: Spec,
        uses: Mapping[str, Sequence[RelativeMount]],
        deployed: DeployedPaths,
        defined: Collection[str],
    ) -> None:
        """`defined`: the volumes that the compose file defines."""
        self._stack = stack
        self._uses = uses
        self._deployed = deployed
        self._mounted = {
            mount.get("Source")
            for service in stack["Services"]
            for mount in container_spec(service).get("Mounts", ())
        }
        self._named = self._mounted | set(defined)
        # Data stays where it is while no service mounts it, as with an inactive profile.
        self.decisions = {
            path: replace(one, parts=0)
            for path, one in deployed.decisions.items()
            if path not in uses and one.kind != "copy"
        }

    def plan_bind_mount(self, path: str, choice: str) -> MountDecision | None:
        """Return the decision for `path` if it belongs to the node. Raises Invalid."""
        uses, deployed = self._uses[path], self._deployed
        before, own = deployed.decisions.get(path), uses[0].mount["Source"]
        if choice.startswith("/"):
            return MountDecision(kind="bind", source=choice)
        if choice in ("volume", "copy"):
            return None
        if before is not None and before.kind == "bind":
            return replace(before, node="") if choice else before
        parent = next((one for one in parent_directories(path) if one in self.decisions), "")
        above = self.decisions.get(parent)
        if not choice and (before is not None or (above is not None and above.kind == "volume")):
            return None
        has_volume = deployed.has_volume(self._volume_name(path))
        # A stack that has gone from a bind mount to a volume has a home for both.
        known = deployed._replace(homes=()) if has_volume else deployed
        sources = previous_bind_sources(path, self._uses, self._stack, known)
        sources = [source for source in sources if not deployed.is_missing_on_all_nodes(source)]
        if len(sources) > 1:
            raise Invalid(
                f"the stack has used {' and '.join(sources)} for it; choose one, such as: "
                + format_path_flag(path, sources[0])
            )
        if sources:
            return MountDecision(kind="bind", source=sources[0])
        if above is not None and above.kind == "bind":
            return replace(above, source=above.source + path.removeprefix(parent))
        if choice or "{{" in path or (not has_volume and any(map(_requests_bind, uses))):
            return MountDecision(kind="bind", source=own)
        if not has_volume and (holders := deployed.nodes_with_path(own)):
            is_alone = len(holders) == 1 < len(deployed.nodes)
            return MountDecision(kind="bind", source=own, node=holders[0] if is_alone else "")
        return None

    def plan_managed_mount(self, path: str, choice: str, local: Local) -> MountDecision:
        """Return the decision for a path that belongs to the stack. Raises Invalid."""
        before = self._deployed.decisions.get(path)
        is_writable = any(use.is_writable for use in self._uses[path])
        # :ro alone does not give up a volume, which may have data of the application.
        leaves_volume = choice == "copy" and not is_writable and local != "missing"
        if before is not None and (before.kind == "bind" or leaves_volume):
            before = None
        is_file = local in ("file", "data file")
        if before is not None:
            choice = choice or before.choice
            is_file = before.is_file if local in ("missing", "unknown") else is_file
        if before is not None and before.kind == "volume":
            self._check_volume(before, is_file)
            return replace(before, choice=choice)
        if local == "missing" and choice != "volume":
            self._check_missing(path, before)
        decision = MountDecision(kind="volume", is_file=is_file, choice=choice)
        name = self._volume_name(path)
        has_own = before is None and is_writable and self._deployed.has_volume(name)
        for parent in () if has_own else parent_directories(path):
            above = self.decisions.get(parent)
            if above is None and self._deployed.has_volume(self._volume_name(parent)):
                above = MountDecision(kind="volume", source=self._volume_name(parent))
            if (
                above
                and above.kind == "volume"
                and (is_writable or not is_file or parent in self._uses)
            ):
                subpath = (above.subpath + path.removeprefix(parent)).lstrip("/")
                return replace(decision, source=above.source, subpath=subpath)
        is_data = is_writable and (not is_file or local == "data file")
        if is_data or has_own or choice == "volume":
            return replace(
                decision, source=name, subpath=posixpath.basename(path) if is_file else ""
            )
        return replace(decision, kind="copy")

    def check_no_orphaned_data(self, path: str) -> None:
        """Raise Invalid if a new path replaces a bind mount, as `${DATA:-./data}` can."""
        for use in self._uses[path] if path not in self._deployed.decisions else ():
            old = self._deployed.mount_at(use.service, use.mount["Target"])
            is_data = old.get("Type") == "bind" and not old.get("ReadOnly")
            if is_data and not self._deployed.is_missing_on_all_nodes(old["Source"]):
                raise Invalid(
                    f"{use.service['Name']} has {old['Source']} there; to keep that data, add: "
                    f"{format_path_flag(path, old['Source'])} (with =copy, it gets a volume "
                    "instead)"
                )

    def _check_volume(self, before: MountDecision, is_file: bool) -> None:
        if before.is_file != is_file:
            was = "file" if before.is_file else "directory"
            raise Invalid(
                f"it is a {was} in volume {before.source}, but not here; use another path"
            )
        if before.source in self._mounted:
            raise Invalid(
                f"its volume {before.source} is also defined under volumes:; rename that one, or "
                "mount it instead of the path"
            )

    def _check_missing(self, path: str, before: MountDecision | None) -> None:
        if before is not None and before.parts:
            raise Invalid(MISSING_HERE)
        options = (use.mount.get("BindOptions", {}) for use in self._uses[path])
        if is_named_like_file(path) or any(one.get("CreateMountpoint") is False for one in options):
            raise Invalid(
                "it is missing; create it, or, for an empty directory, add: "
                f"{format_path_flag(path, 'volume')}"
            )

    def _volume_name(self, path: str) -> str:
        stack = self._stack["Name"]
        plain, unique = f"{stack}_{path[2:].replace('/', '.')}", unique_name_for_path(stack, path)
        is_free = _PLAIN.fullmatch(path) and len(plain) <= NAME_MAX and plain not in self._named
        return plain if is_free and not self._deployed.has_volume(unique) else unique


def _requests_bind(use: RelativeMount) -> bool:
    options = use.mount.get("BindOptions", {})
    is_shared = options.get("Propagation", "").endswith(("shared", "slave"))
    return bool(options.get("CreateMountpoint") or is_shared)


def format_path_flag(path: str, choice: str) -> str:
    """Return the option as the user has to type it."""
    return f"--path {shlex.quote(f'{path}={choice}')}"
