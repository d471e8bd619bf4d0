"""The request bodies of `swarm init` and `swarm join`."""

import msgspec

from common.model.base import Model
from common.model.cluster import ClusterSpec

IN_A_CLUSTER = (
    "this node is in a cluster: restore the backup on another one. If the cluster of this node is "
    "lost, first run: shoal swarm leave --force"
)


class InitRequest(Model, frozen=True, kw_only=True):
    """The body of `POST /swarm/init`."""

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    data_path_port: int = 0
    default_addr_pool: tuple[str, ...] = ()
    subnet_size: int = 0
    force_new_cluster: bool = False
    auto_lock_managers: bool = False
    availability: str = ""
    spec: ClusterSpec = msgspec.field(default_factory=ClusterSpec)


class JoinRequest(Model, frozen=True, kw_only=True):
    """The body of `POST /swarm/join`."""

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    remote_addrs: tuple[str, ...] = ()
    join_token: str = ""
    availability: str = ""
