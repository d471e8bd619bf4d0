"""Makes sidecars of the services with `network_mode: service:NAME`. Does no I/O."""

import msgspec

from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.service_names import network_owner
from common.compose.swarm_ignored_keys import DeployedStack
from common.model.extension_labels import DEPENDS_ON, NETWORK_OF, PRIVILEGED
from common.release_versions import is_older

_RELEASE = "0.8.0"
_DNS_NOTE = (
    "if this is a VPN client that sets no DNS server, the DNS queries of its sidecars bypass the "
    "tunnel; name a server with the key dns"
)


def attach_sidecars(stack: Spec, project: Project, deployed: DeployedStack) -> None:
    """Change the services in `stack`, which is made from `project`. Raises Invalid."""
    sections = Section(project.tree, (), ComposeProblems()).sections("services")
    specs = {spec["Name"].removeprefix(f"{stack['Name']}_"): spec for spec in stack["Services"]}
    owners = {key: owner for key in specs if (owner := network_owner(sections[key]))}
    wanted = specs | {key: _as_sidecar(specs[key], sections[key]) for key in owners}
    for key, owner in owners.items():
        keys = ("services", key, "network_mode")
        obstacle = _obstacle(wanted[key], owner, wanted.get(owner))
        if not obstacle and key in _awaited_by(owner, wanted, stack["Name"]):
            obstacle = f"{owner} waits for {key}, which is a cycle; remove that from depends_on"
        runs_apart = _runs_apart(specs[key], key, deployed)
        if runs_apart and (not deployed.release or is_older(deployed.release, _RELEASE)):
            obstacle = f"sidecars need release {_RELEASE}; finish the cluster's upgrade"
        if not obstacle:
            specs[key].update(wanted[key])
            if _may_leak_dns(specs[owner]):
                project.problems.add_note(("services", owner), _DNS_NOTE)
        elif runs_apart:
            note = f"is left out as before, so the traffic of {key} does not pass through {owner}"
            project.problems.add_note(keys, f"service:{owner} {note}: {obstacle}", is_urgent=True)
        else:
            project.problems.add(keys, f"service:{owner}: {obstacle}")
    if project.problems.has_invalid_values:
        project.problems.raise_if_any()


def _as_sidecar(spec: Spec, section: Section) -> Spec:
    template = dict(spec["TaskTemplate"])
    if not section.get_raw("networks"):
        template.pop("Networks", None)
    labels = spec.get("Labels", {}) | {NETWORK_OF: network_owner(section)}
    return spec | {"Labels": labels, "TaskTemplate": template}


def _obstacle(spec: Spec, name: str, owner: Spec | None) -> str:
    # These are imported here, as that takes long.
    from common.model import sidecars
    from common.model.service import ServiceSpec

    if owner is None:
        return "the file has no such service, or its profile is not chosen; name another one"
    if owner is spec:
        return "that is the service itself; name another one"
    own, other = msgspec.convert((spec, owner), tuple[ServiceSpec, ServiceSpec])
    return sidecars.sidecar_obstacle(own, name) or sidecars.owner_obstacle(other)


def _awaited_by(key: str, specs: dict[str, Spec], stack: str) -> list[str]:
    """Return `key`, and the services that it waits for, also through others."""
    found = [key]
    for name in found:  # the list grows meanwhile
        labels = specs[name].get("Labels", {})
        for entry in (*labels.get(DEPENDS_ON, "").split(","), labels.get(NETWORK_OF, "")):
            other = entry.partition(":")[0].strip()
            other = other if other in specs else other.removeprefix(f"{stack}_")
            if other in specs and other not in found:
                found.append(other)
    return found


def _may_leak_dns(owner: Spec) -> bool:
    """Whether `owner` can open a tunnel, but has its DNS queries forwarded by the node."""
    container = owner["TaskTemplate"]["ContainerSpec"]
    added = {name.upper().removeprefix("CAP_") for name in container.get("CapabilityAdd", ())}
    can_route = bool(added & {"NET_ADMIN", "ALL"}) or PRIVILEGED in owner.get("Labels", {})
    return can_route and not container.get("DNSConfig", {}).get("Nameservers")


def _runs_apart(spec: Spec, key: str, deployed: DeployedStack) -> bool:
    """Whether the service is deployed with this line, but has a network of its own."""
    before = {**deployed.still_removed, **deployed.latest_specs}.get(spec["Name"])
    if before is None or NETWORK_OF in (before.get("Labels") or {}):
        return False
    earlier = Section(deployed.read_tree(), (), ComposeProblems()).section("services")
    # Other clients store no file.
    return key not in earlier or bool(network_owner(earlier.section(key)))
