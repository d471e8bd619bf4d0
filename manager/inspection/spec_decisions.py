"""Describes what Shoal has concluded from the spec of a service, and from its compose file."""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from common.compose.section_reader import Section
from common.compose.stack_labels import PULLED_AT
from common.docker.image_reference import is_shared_image
from common.model import extension_labels
from common.model.service import Service, ServiceSpec
from common.volumes.service_kind import ServiceKind, ServiceRole, classify_service
from manager.deployments.contents import spec_image
from manager.inspection.decision import Decision, label_override
from manager.specs import defaults, extensions, local_volumes, update_order

_FILE = "the file"
_DRIFTED = "differs from the last deployment"
_NO_FILE = "its spec; no stored file has it"
_RESTARTS = {"any": "always", "on-failure": "on failure", "none": "never"}
_FOLLOWING = ("", "always")  # values of pull_policy
_MISSING = ("missing", "if_not_present")


class ServiceOrigin(NamedTuple):
    """A service in the stored compose file, if it is there, and in the last deployment."""

    section: Section | None
    deployed: ServiceSpec

    def states(self, *keys: str) -> bool:
        """Say whether the file has a value at this path of keys."""
        section = self.section
        for key in keys[:-1]:
            section = None if section is None else section.section(key)
        return section is not None and section.has_value(keys[-1])

    def text(self, key: str) -> str:
        return "" if self.section is None else self.section.get_string(key)


def spec_decisions(service: Service, origin: ServiceOrigin) -> Iterator[Decision]:
    spec = service.spec
    # A database may have its files in an anonymous volume, which is not in its spec.
    kind = classify_service(replace(service, spec=local_volumes.with_kept_volumes(spec, service)))
    yield Decision("role", kind.role.value, _role_source(spec, kind, origin))
    yield _stateful(spec, kind)
    yield from _data_directory(kind)
    yield _image(spec, classify_service(service), origin)  # as the command sees it
    yield _restart(spec, kind, origin)
    yield from _replicas(service, origin)
    yield from _update_order(service, origin)
    if others := spec.labels.get(extension_labels.VOLUMES_WITH):
        source = "guessed: they are in one file"
        yield Decision("writes beside", others.replace(",", ", "), source)


def _role_source(spec: ServiceSpec, kind: ServiceKind, origin: ServiceOrigin) -> str:
    if kind.role is ServiceRole.ONE_TIME:
        is_awaited = origin.section is not None and not origin.states("deploy", "mode")
        return "a service waits for its completion" if is_awaited else "it is a job"
    if kind.role is ServiceRole.WORKER:
        return "no route or published port"
    if extension_labels.ROUTE in spec.labels:
        return "its route"
    return "its published port" if defaults.endpoint_ports(spec) else "it is a database server"


def _stateful(spec: ServiceSpec, kind: ServiceKind) -> Decision:
    label = extension_labels.STATEFUL
    if not kind.is_stateful:
        source = f"its label {label}" if label in spec.labels else "no sign of a database"
        return Decision("stateful", "no", source, label_override(label, "on"))
    value = "yes"
    if kind.is_database_server:
        value = "yes, probably a database server" if kind.is_presumed else "yes, a database server"
    return Decision("stateful", value, kind.stateful_reason, label_override(label, "off"))


def _data_directory(kind: ServiceKind) -> Iterator[Decision]:
    if kind.database is None or not kind.data_directories:
        return
    value = f"{kind.data_directories[0]}, in no volume"
    if kind.data is not None:
        mount = kind.data.mount
        directory = kind.configured_directory or mount.target
        value = f"{directory}, in {mount.source}"
    source = (
        "guessed: the usual one" if kind.is_guess else "its options or variables, or its image's"
    )
    # No override: a variable such as PGDATA would start the server without its files.
    yield Decision("data directory", value, source)


def _image(spec: ServiceSpec, kind: ServiceKind, origin: ServiceOrigin) -> Decision:
    image = spec_image(spec)
    policy = origin.text("pull_policy")
    is_built = origin.states("build") and not origin.states("image")
    if image != spec_image(origin.deployed):
        return Decision("image", image, _DRIFTED)
    if is_built or is_shared_image(image) or extension_labels.SOURCES in spec.labels:
        return Decision("image", image, "built; kept until its sources change", "--rebuild")
    if "@" in origin.text("image"):
        return Decision("image", image, _FILE)
    if "@" not in image:
        return Decision("image", image, "no digest, so nodes may differ", "--resolve-image always")
    is_stateful = kind.is_stateful and kind.role is not ServiceRole.ONE_TIME
    # The Compose specification exempts the tag latest from the policy missing.
    is_exempt = policy in _MISSING and ":latest@" in image and not is_stateful
    if policy not in _FOLLOWING and not is_exempt:
        source = f"pull_policy: {policy}"
        if PULLED_AT in spec.labels:
            source += f"; pulled at {spec.labels[PULLED_AT]}"
        return Decision("image", image, source, "--resolve-image always")
    if not policy and is_stateful:
        return Decision("image", image, "kept, as it is stateful", "--resolve-image always")
    return Decision("image", image, "each deployment looks the tag up", "--resolve-image changed")


def _restart(spec: ServiceSpec, kind: ServiceKind, origin: ServiceOrigin) -> Decision:
    rules = defaults.service_restart_rules(spec)
    # A job that has completed is never restarted.
    is_on_failure = rules.condition == "any" and spec.mode.is_job
    value = _RESTARTS["on-failure" if is_on_failure else rules.condition]
    if rules.max_attempts:
        value += f", at most {rules.max_attempts} times"
    other = "any" if rules.condition == "on-failure" else "on-failure"
    if spec.mode.is_job:
        other = "on-failure" if rules.condition == "none" else "none"
    has_policy = origin.states("deploy", "restart_policy")
    override = f"deploy.restart_policy.condition: {other}"
    if not has_policy:
        override = "restart: " + {"any": "always", "none": '"no"'}.get(other, other)

    if rules != defaults.service_restart_rules(origin.deployed):
        source = _DRIFTED
    elif origin.section is None:
        source = _NO_FILE
    elif has_policy or origin.states("restart"):
        source = _FILE
    elif rules.condition == "on-failure":
        source = "guessed: it may be a setup step"
    elif rules.condition == "none":
        source = "it is a one-time service"
    else:
        source = "it is a database server" if kind.is_database_server else "the default"
    return Decision("restart", value, source, override)


def _replicas(service: Service, origin: ServiceOrigin) -> Iterator[Decision]:
    """Yield the number unless it is the file's, or the default."""
    spec = service.spec
    if spec.mode.name != "replicated":
        return
    count = defaults.replicas(spec)
    if policy := extensions.parse_stored(spec).autoscale:
        count = min(max(count, policy.least), policy.most)  # the autoscaler's next step
        source = f"autoscaling within {policy.least}-{policy.most}"
        if service.autoscale is not None and service.autoscale.message:
            source += f": {service.autoscale.message}"
        override = label_override(extension_labels.AUTOSCALE, "MIN-MAX")
        yield Decision("replicas", str(count), source, override)
        return
    if origin.states("deploy", "replicas") or origin.states("scale"):
        is_scaled = count != defaults.replicas(origin.deployed)
        source = "scaled, until the next deployment"
    else:
        is_scaled = count != 1
        source = _NO_FILE if origin.section is None else "scaled; deployments keep it"
    if is_scaled:
        key = "scale" if origin.states("scale") else "deploy.replicas"
        yield Decision("replicas", str(count), source, f"{key}: NUMBER")


def _update_order(service: Service, origin: ServiceOrigin) -> Iterator[Decision]:
    """Yield the order where it is not the file's, or the plain default of a worker."""
    spec = local_volumes.with_written_volumes(service)
    key = "deploy.update_config.order"
    is_requested = update_order.requests_start_first(spec)
    is_default = origin.section is not None and not origin.states(*key.split("."))
    has_route = extension_labels.ROUTE in spec.labels
    if (is_requested or has_route) and (volume := update_order.database_volume(service)):
        yield Decision("update order", "stop-first", f"two servers would share {volume}")
    elif is_default and defaults.starts_first_by_default(spec):
        if is_requested:
            yield Decision("update order", "start-first", "its route", f"{key}: stop-first")
    elif is_default and has_route and not is_requested:
        source = "two tasks would share files, a port or a place"
        yield Decision("update order", "stop-first", source, f"{key}: start-first")
