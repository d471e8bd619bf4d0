"""Reads, creates, changes and removes secrets and configs. One class handles both kinds."""

import datetime as dt
import re
from collections.abc import Callable, Collection, Sequence
from typing import Generic, TypeVar

import msgspec
from msgspec.structs import replace

from common.clock import Clock
from common.cpu_offload import STEPS_ON_LOOP, run_cpu_bound
from common.docker.list_filters import has_label, id_matches
from common.errors import Invalid, NotFound
from common.ids import IdGenerator
from common.model import task_template
from common.model.base import Model
from common.model.caller_context import non_admin_caller
from common.model.deployment import Deployment
from common.model.extension_labels import STACK
from common.model.secret import (
    CONFIG_BYTES_MAX,
    SECRET_BYTES_MAX,
    Config,
    ConfigSpec,
    Secret,
    SecretSpec,
)
from common.model.service import Service
from manager.access.authorization import authorize_new_names
from manager.api.list_filters import Filters, Test, apply_filters
from manager.deployments import removed_stacks
from manager.deployments.history import deployments_using
from manager.deployments.readers import may_read_deployment
from manager.orchestrator import secret_versions
from manager.queries import cluster_volumes, visibility
from manager.queries.lookup import resolve, version_conflict
from manager.routes import error_page, validation
from manager.store.store import Store, Tx, View

NAME_MAX = 64
_NAME = re.compile(r"[a-zA-Z0-9]([a-zA-Z0-9_.-]*[a-zA-Z0-9])?")

K = TypeVar("K", Secret, Config)
S = TypeVar("S", SecretSpec, ConfigSpec)


class RotationResult(Model, frozen=True, kw_only=True):
    """The new version of a secret or config, and the services that are updated to it."""

    id: str
    data_version: int
    # Ids of the updated services.
    services: tuple[str, ...] = msgspec.field(default_factory=lambda: ())


class SecretOrConfigVersion(Model, frozen=True, kw_only=True):
    """A stored version of a secret or config, and the names of the services that use it now."""

    id: str
    data_version: int
    created_at: dt.datetime
    services: tuple[str, ...] = msgspec.field(default_factory=lambda: ())


class SecretsAndConfigs(Generic[K, S]):
    """Reads, creates, changes and removes either secrets or configs."""

    def __init__(
        self,
        *,
        store: Store,
        ids: IdGenerator,
        clock: Clock,
        kind: type[K],
        made: Callable[[str, S], K],
        most: int,
    ) -> None:
        """`made` creates an object from an id and a spec.

        `most` is the maximum size of the object's data in bytes.
        """
        self._store = store
        self._ids = ids
        self._clock = clock
        self.kind: type[K] = kind
        self._what = kind.__name__.lower()
        self._made: Callable[[str, S], K] = made
        self._most = most

    def list(self, filters: Filters) -> Sequence[K]:
        """Return the secrets or configs that pass the filters, without their old versions.

        Raises Invalid for an unknown filter.
        """
        present = [item for item in self._store.view().find(self.kind) if not item.needed_by]
        return apply_filters(present, filters, _TESTS)

    def get(self, ref: str) -> K:
        """Return a secret or config. `ref` is its name, its id, or the beginning of its id.

        Raises NotFound, or Invalid if several match.
        """
        return self._find(self._store.view(), ref)

    async def create(self, spec: S) -> K:
        """Create a secret or config.

        Raises Invalid, Conflict if the name is in use, and NotFound if another client has already
        removed the object.
        """
        await run_cpu_bound(_effort(spec), lambda: self.validate_spec(spec))

        def write(tx: Tx) -> RotationResult:
            authorize_new_names(tx, [(self.kind, spec)])
            return self.store_version(tx, None, spec)

        made = await self._store.update(write)
        found = self._store.view().get(self.kind, made.id)
        if found is None:  # another client removed the object just after its creation
            raise NotFound(f"{self._what} {made.id} not found")
        return found

    async def update(self, ref: str, version: int, spec: S) -> None:
        """Change the labels of a secret or config. Its data stays the same.

        Raises Invalid, NotFound, or Conflict if `version` is outdated.
        """

        def write(tx: Tx) -> None:
            old = self._find(tx, ref)
            if version != old.version.index:
                raise version_conflict(f"{self._what} {old.spec.name}", version)
            if spec.name != old.spec.name or spec.data not in (b"", old.spec.data):
                raise Invalid(f"only updates to Labels are allowed; create another {self._what}")
            tx.put(replace(old, spec=replace(old.spec, labels=spec.labels)))

        await self._store.update(write)

    async def rotate(self, ref: str, spec: S) -> RotationResult:
        """Store the data of `spec` as the next version of a secret or config.

        The services that use any of its versions are updated. If only the labels have changed,
        there is no new version. If `spec` has no labels or templating, those of the old version are
        kept. Raises Invalid and NotFound.
        """

        def write(tx: Tx) -> RotationResult:
            old = self._find(tx, ref)
            if old.needed_by:
                raise Invalid(
                    f"{self._what} {ref} is an old version; give the name instead of the id"
                )
            if spec.name not in ("", old.spec.name):
                raise Invalid(
                    f"Name = {spec.name[:80]!r}: all versions have the same name; leave it out"
                )
            # Without this label, the stack's next deployment would be refused.
            stack = {key: value for key, value in old.spec.labels.items() if key == STACK}
            full = replace(
                spec,
                name=old.spec.name,
                labels=stack | (spec.labels or old.spec.labels),
                templating=spec.templating or old.spec.templating,
            )
            self.validate_spec(full)
            routed: Sequence[Service] = (
                validation.services_using_secret(tx, old) if isinstance(old, Secret) else []
            )
            renewed = self.store_version(tx, old, full)
            if renewed.id == old.id:  # the user may be repeating an update that has failed
                behind = secret_versions.update_services(
                    tx, old, old, self._clock.now(), deployments_using
                )
                renewed = replace(renewed, services=tuple(service.id for service in behind))
            validation.check_routes(tx, routed)
            return renewed

        # The earlier version may make it a template.
        is_long = (
            b"{{" in spec.data and task_template.estimate_render_cost(spec.data) > STEPS_ON_LOOP
        )
        return await (self._store.update_in_thread if is_long else self._store.update)(write)

    def store_version(
        self, tx: Tx, old: K | None, spec: S, spared: Collection[str] = ()
    ) -> RotationResult:
        """Store `spec` as the next version of `old`, or as a new object if `old` is None.

        If only the labels have changed, `old` gets the new labels, and there is no new version. The
        caller must have checked `spec`. The services with the ids in `spared` are not changed.
        """
        if old is not None and _content(old.spec) == _content(spec):
            tx.put(replace(old, spec=replace(old.spec, labels=spec.labels)))
            return RotationResult(id=old.id, data_version=old.data_version)
        versions = tx.find(self.kind, versions_of=spec.name)
        known = [item.data_version for item in versions]
        number = max(known, default=0) + 1
        new = replace(self._made(self._ids.new(), spec), data_version=number)
        # Back to the data of a stack's deployment: services that still have it need no restart.
        for item in (item for item in versions if item.needed_by and not _is_withheld(tx, item)):
            if tx.has(Deployment, file=item.id) and _content(item.spec) == _content(spec):
                new, number = replace(item, spec=spec, needed_by=()), item.data_version
        if old is None:
            tx.put(new)
        users = (
            secret_versions.rotate(tx, old, new, self._clock.now(), deployments_using, spared)
            if old
            else ()
        )
        if isinstance(new, Secret):
            validation.check_new_secret(tx, new)
        else:
            error_page.check_new_config(tx, new)
        return RotationResult(
            id=new.id, data_version=number, services=tuple(user.id for user in users)
        )

    def versions(self, ref: str) -> Sequence[SecretOrConfigVersion]:
        """Return the stored versions of a secret or config, newest first.

        Raises NotFound, or Invalid if `ref` is ambiguous.
        """
        view = self._store.view()
        name = self._find(view, ref).spec.name
        found = [
            item for item in view.find(self.kind, versions_of=name) if not _is_withheld(view, item)
        ]
        users = [
            (service.spec.name, secret_versions.referenced_ids(service.spec))
            for service in view.find(Service)
            if not service.pending_delete
        ]
        return [
            SecretOrConfigVersion(
                id=item.id,
                data_version=item.data_version,
                created_at=item.created_at,
                services=tuple(service for service, ids in users if item.id in ids),
            )
            for item in sorted(found, key=lambda item: item.data_version, reverse=True)
        ]

    async def remove(self, ref: str) -> None:
        """Remove a secret or config.

        Raises NotFound, or Invalid if it is in use (as Docker does).
        """

        def write(tx: Tx) -> None:
            found = self._find(tx, ref)
            users = [
                visibility.visible_name(service)
                for service in tx.find(Service)
                if found.id in secret_versions.referenced_ids(service.spec)
                and not service.pending_delete
            ]
            if isinstance(found, Secret):
                users += map(visibility.visible_name, validation.services_using_secret(tx, found))
            else:
                users += map(visibility.visible_name, error_page.services_using(tx, found))
            if users:
                many = "services" if len(users) > 1 else "service"
                raise Invalid(
                    f"{self._what} '{found.spec.name}' is in use by the following {many}: "
                    f"{', '.join(dict.fromkeys(users))}"
                )
            _check_volumes(tx, found)
            tx.delete(self.kind, found.id)
            removed_stacks.retire_if_empty(tx, found.spec.labels.get(STACK, ""))

        await self._store.update(write)

    def _find(self, view: View, ref: str) -> K:
        """Return a secret or config. `ref` is its name, its id, or the beginning of its id.

        An old version is found only by its id.
        """
        return resolve(
            self._what,
            ref,
            (item for item in view.find(self.kind) if _is_shown(view, item)),
            lambda item: () if item.needed_by else (item.spec.name,),
        )

    def validate_spec(self, spec: S) -> None:
        if len(spec.name) > NAME_MAX or not _NAME.fullmatch(spec.name):
            raise Invalid(
                f"{self._what} name {spec.name[:80]!r} is not valid; use letters, digits, -, _ and "
                f"., beginning and ending with a letter or digit, {NAME_MAX} at most"
            )
        if spec.templating is not None and spec.templating.name not in ("", "golang"):
            raise Invalid(
                f"template driver {spec.templating.name!r} is not known; the only one is golang"
            )
        if isinstance(spec, SecretSpec) and spec.driver_name:
            _check_driver(spec)
            return
        if spec.templating is not None and spec.templating.name:
            text = spec.data.decode(errors="replace")
            with task_template.shared_render_budget(task_template.FILES):
                task_template.check(text, calls=True, is_secret=isinstance(spec, SecretSpec))
        if not 0 < len(spec.data) <= self._most:
            raise Invalid(
                f"{self._what} data must be larger than 0 and less than {self._most + 1} bytes, "
                f"but is {len(spec.data)} bytes in {spec.name}"
            )


def _is_shown(view: View, file: Secret | Config) -> bool:
    return not _is_withheld(view, file) and visibility.is_visible(file)


def _is_withheld(view: View, file: Secret | Config) -> bool:
    """Whether only deployments that are hidden from the caller keep this old version."""
    keepers = view.find(Deployment, file=file.id) if file.needed_by else []
    role = non_admin_caller()
    return bool(keepers) and all(
        past.is_suspended or not may_read_deployment(past, role) for past in keepers
    )


def _check_volumes(view: View, removed: Secret | Config) -> None:
    """Raise Invalid if a volume uses the secret.

    Old versions do not count, because the volume's plugin always gets the current version.
    """
    if not isinstance(removed, Secret) or removed.needed_by:
        return
    if volumes := cluster_volumes.volumes_using_secret(view, removed.spec.name):
        many = "volumes" if len(volumes) > 1 else "volume"
        raise Invalid(
            f"secret '{removed.spec.name}' is in use by the following {many}: "
            f"{', '.join(volumes)}; remove the {many} first, as the plugin may need the secret"
        )


def _content(spec: SecretSpec | ConfigSpec) -> tuple[object, ...]:
    """Return the parts of a spec that cannot change without a new version."""
    kept_by = spec.driver_name if isinstance(spec, SecretSpec) else ""
    return spec.data, spec.templating, kept_by


def _check_driver(spec: SecretSpec) -> None:
    if spec.driver is not None and spec.driver.options:
        raise Invalid(
            f"Driver.Options of secret {spec.name}: secret drivers receive labels, but no "
            "options; use labels"
        )
    if spec.data:
        raise Invalid(
            f"secret {spec.name} has data and also driver {spec.driver_name}, which returns data: "
            "leave out one of them"
        )


def secrets_api(
    store: Store, ids: IdGenerator, clock: Clock
) -> SecretsAndConfigs[Secret, SecretSpec]:
    """Return the operations on secrets."""
    made = lambda id, spec: Secret(id=id, spec=spec)  # noqa: E731
    return SecretsAndConfigs(
        store=store, ids=ids, clock=clock, kind=Secret, made=made, most=SECRET_BYTES_MAX
    )


def configs_api(
    store: Store, ids: IdGenerator, clock: Clock
) -> SecretsAndConfigs[Config, ConfigSpec]:
    """Return the operations on configs."""
    made = lambda id, spec: Config(id=id, spec=spec)  # noqa: E731
    return SecretsAndConfigs(
        store=store, ids=ids, clock=clock, kind=Config, made=made, most=CONFIG_BYTES_MAX
    )


_TESTS: dict[str, Test[Secret | Config]] = {
    "id": lambda item, value: id_matches(value, item.id),
    "name": lambda item, value: item.spec.name.startswith(value),
    "names": lambda item, value: item.spec.name == value,
    "label": lambda item, value: has_label(item.spec.labels, value),
}


def _effort(spec: SecretSpec | ConfigSpec) -> int:
    return task_template.estimate_render_cost(spec) if spec.templating is not None else 0
