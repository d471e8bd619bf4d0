"""Secrets and configs: files that the cluster stores for services.

Managers send a secret's data only to nodes that need it for a task or a cluster volume. The API
never returns the data of secrets, but it returns the data of configs. If a secret has a driver, the
cluster does not store its data: managers get the data from the driver when tasks start.

The data of a secret or config never changes. New data for the same name is stored as a new object,
the next version. The old version is kept until no service needs it. It can no longer be found by
its name (`manager/orchestrator/secret_versions.py`).
"""

from common.model.base import Annotations, Model, Object


class Driver(Model, frozen=True, kw_only=True):
    """The name of a plugin or of a templating language, with its options."""

    name: str = ""
    options: dict[str, str] | None = None


class SecretSpec(Annotations, frozen=True, kw_only=True):
    data: bytes = b""
    driver: Driver | None = None
    templating: Driver | None = None

    @property
    def driver_name(self) -> str:
        """Return the name of the plugin that provides the data, or "" if the cluster stores it."""
        return self.driver.name if self.driver is not None else ""

    def __repr__(self) -> str:
        return f"SecretSpec(name={self.name!r}, {len(self.data)} bytes)"


class ConfigSpec(Annotations, frozen=True, kw_only=True):
    data: bytes = b""
    templating: Driver | None = None

    def __repr__(self) -> str:
        return f"ConfigSpec(name={self.name!r}, {len(self.data)} bytes)"


class File(Object, frozen=True, kw_only=True):
    """One version of a secret or config.

    `data_version` is the number of the version, counted from 1. For an old version, `needed_by` has
    the ids of the services and deployments that can still need it. Lists do not show old versions.
    """

    data_version: int = 1
    needed_by: tuple[str, ...] = ()


class Secret(File, frozen=True, kw_only=True):
    spec: SecretSpec


class Config(File, frozen=True, kw_only=True):
    spec: ConfigSpec


SECRET_BYTES_MAX = 500 * 1024
CONFIG_BYTES_MAX = 1000 * 1024
