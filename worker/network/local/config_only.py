"""Stores this node's configuration networks (`network create --config-only`).

A network created with `--config-from` takes its subnet and options from a configuration network.
With `--scope swarm`, each node uses its own configuration network with this name. So the settings
can differ from node to node.
"""

import datetime as dt

import msgspec
from msgspec.structs import replace

from common.errors import Invalid, NotFound
from common.model.network import NetworkSpec
from worker.network.state_files import JsonFileStore

_KIND = "configs"


class ConfigOnlyNetwork(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    created: dt.datetime
    spec: NetworkSpec


class ConfigOnlyNetworks:
    """The configuration networks of this daemon, by name.

    A change takes effect when it is on the disk.
    """

    def __init__(self, journal: JsonFileStore) -> None:
        self._journal = journal
        self._found: dict[str, ConfigOnlyNetwork] = {}

    def load(self) -> None:
        found = self._journal.load_all(_KIND, ConfigOnlyNetwork).values()
        self._found = {config.spec.name: config for config in found}

    def all(self) -> list[ConfigOnlyNetwork]:
        return list(self._found.values())

    def add(self, config: ConfigOnlyNetwork) -> None:
        """Store a configuration network. Blocks until it is on disk."""
        self._journal.put(_KIND, config.id, config, sync=True)
        self._found[config.spec.name] = config

    def remove(self, name: str) -> None:
        """Remove a configuration network. Blocks until the removal is on disk."""
        self._journal.remove(_KIND, self._found[name].id, sync=True)
        del self._found[name]

    def apply_config_from(self, spec: NetworkSpec) -> NetworkSpec:
        """Return `spec` with the settings of the configuration network that it uses, if any.

        Raises NotFound, Invalid.
        """
        name = config_from_name(spec)
        if not name:
            return spec
        if spec.options or (spec.ipam is not None and spec.ipam.config):
            raise Invalid(
                "user specified configurations are not supported if the network depends on a "
                f"configuration network: leave them out, or put them into {name}"
            )
        found = self._found.get(name)
        if found is None:
            raise NotFound(f"configuration network {name} not found on this node")
        wanted = found.spec
        return replace(
            spec,
            options=wanted.options,
            ipam=wanted.ipam,
            labels=wanted.labels | spec.labels,
            enable_ipv4=wanted.enable_ipv4,
            enable_ipv6=wanted.enable_ipv6,
        )


def config_from_name(spec: NetworkSpec) -> str:
    """Return the name of the configuration network that `spec` uses, or ""."""
    return (spec.config_from or {}).get("Network", "")


def check_spec(spec: NetworkSpec) -> None:
    """Check the definition of a configuration network. Raises Invalid.

    A driver is allowed, because clients always send one.
    """
    if spec.ingress or spec.internal or spec.attachable or spec.scope not in ("", "local"):
        raise Invalid(
            "configuration network can only contain network specific fields. Network operator "
            "fields like [ ingress | internal | attachable | scope ] are not supported."
        )
    if config_from_name(spec):
        raise Invalid("a configuration network cannot depend on another configuration network")
