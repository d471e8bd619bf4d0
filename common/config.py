"""Reads the settings of a daemon from a TOML file and the command line, which has priority."""

import codecs
import ipaddress
import math
import re
import tomllib
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from common import generic_resources
from common.errors import Invalid
from common.log import LEVELS
from common.whole_numbers import is_whole_number

# Curly quotes, which word processors insert
_CURLY = set("\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u201b")
_LINE = re.compile(r"at line (\d+)")
_BARE_TEXT = re.compile(r"\s*[\w.\"-]+\s*=\s*[A-Za-z/.~]")
_UNKNOWN = re.compile(r"unknown field `(\w+)`")

SERVICE_RIGHTS = ("devices", "privileged")


class RaftTiming(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Times that decide how soon managers notice that their leader has failed.

    All managers need the same values.
    """

    # Time between a leader's heartbeats; must be well above the network's round trip
    heartbeat_ms: int = 100
    # A follower that hears nothing from the leader starts an election after a random time from
    # `election_min_ms` to `election_max_ms`. The shortest time must be at least three heartbeats.
    election_min_ms: int = 500
    election_max_ms: int = 1000

    def __post_init__(self) -> None:
        if self.heartbeat_ms <= 0 or self.election_min_ms < 3 * self.heartbeat_ms:
            raise ValueError("raft.election_min_ms must be at least 3 x raft.heartbeat_ms")
        if self.election_max_ms <= self.election_min_ms:
            raise ValueError("raft.election_max_ms must exceed raft.election_min_ms")


class GenericResourceConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Devices, mounts and variables for containers that have a generic resource of this node."""

    # Devices, or directories with devices: /dev/a, /dev/a:/dev/b or /dev/a:/dev/b:rwm
    devices: tuple[str, ...] = ()
    binds: tuple[str, ...] = ()  # mounts: /here:/there or /here:/there:ro
    env: tuple[str, ...] = ()  # environment variables: NAME=VALUE


class HttpProxyConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Proxies for requests to servers outside the cluster, such as registries.

    `http` is the proxy for http:// URLs, and `https` for https:// URLs. Both have the form
    http://[USER:PASSWORD@]HOST:PORT. Requests to localhost, to loopback addresses and to the hosts
    in `none_for` use no proxy. `none_for` can have the same items as NO_PROXY. If a field is empty,
    the daemon uses its environment variable HTTP_PROXY, HTTPS_PROXY or NO_PROXY instead.
    """

    http: str = ""
    https: str = ""
    none_for: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for name, url in (("http", self.http), ("https", self.https)):
            parts = urlsplit(url)
            if url and (parts.scheme != "http" or not parts.hostname):
                raise ValueError(f"proxies.{name} must be http://HOST:PORT")


class ImageCleanupConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Rules by which a node removes unused images automatically.

    An image is unused if no existing container, running or stopped, was created from it.
    """

    disk_percent: int = 85  # start to free disk space when this share is used; 100: never
    until_percent: int = 80  # stop the clean-up when only this share is used
    min_unused_h: float = 1.0  # keep images that were used within this time
    # Remove images that were not used for this time, even if the disk has space; 0: never
    max_unused_h: float = 0.0
    # False: also remove images that were built, loaded or tagged on this node
    pulled_only: bool = True

    def __post_init__(self) -> None:
        if not 0 < self.until_percent <= self.disk_percent <= 100:
            raise ValueError(
                f"image_cleanup.disk_percent is {self.disk_percent} and until_percent "
                f"{self.until_percent}; use 1 to 100, and no more for until_percent"
            )
        if not 0 <= self.min_unused_h < math.inf:
            raise ValueError(f"image_cleanup.min_unused_h is {self.min_unused_h:g}; use 0 or more")
        if self.max_unused_h and not self.min_unused_h <= self.max_unused_h < math.inf:
            raise ValueError(
                f"image_cleanup.max_unused_h is {self.max_unused_h:g}; use 0 for no limit, or at "
                f"least min_unused_h ({self.min_unused_h:g})"
            )


class DaemonConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of `shoald`."""

    # Directory for data that survives reboots: containers, images, Raft log
    state_dir: Path = Path("/var/lib/shoal")
    run_dir: Path = Path("/run/shoal")  # directory for sockets and process ids; lost at a reboot
    hosts: tuple[str, ...] = ()  # unix://PATH or tcp://ADDR:PORT; default unix://RUN_DIR/shoal.sock
    socket_group: str = "shoal"  # if this group exists, its members may use the API socket
    # Names that TCP clients without a certificate may use for this machine, besides localhost
    api_names: tuple[str, ...] = ()
    # Mutual TLS for the API on tcp:// addresses. The names are those of Docker's daemon.json.
    tlsverify: bool = False
    tlscacert: str = ""  # PEM file with the authority that signs clients' certificates
    tlscert: str = ""  # PEM file with the daemon's own certificate
    tlskey: str = ""
    # ADDRESS[:PORT] at which a manager accepts the certificates of `shoal access`, while there are
    # any (default: the address of the cluster listener, and port 2376)
    access_addr: str = ""
    metrics_addr: str = ""  # ADDRESS:PORT that serves only metrics, for Prometheus
    hostname: str = ""  # default: the machine's host name
    labels: dict[str, str] = {}  # engine labels, for placement constraints
    # Resources that services can reserve: ssd=3, gpu=GPU-1
    node_generic_resources: tuple[str, ...] = ()
    # Access to generic resources, for all of one kind ("gpu") or for a single one ("gpu=GPU-1")
    resource_access: dict[str, GenericResourceConfig] = {}
    # Privileges that services may have on this node: "devices", "privileged"
    service_rights: tuple[str, ...] = ()
    # Mount point of cgroup2, or the directory with the hierarchies of cgroup version 1
    cgroup_root: Path = Path("/sys/fs/cgroup")
    # Parent cgroup of containers without --cgroup-parent, below each hierarchy's mount point
    cgroup_parent: str = "shoal"
    runtime: str = "shoal"  # default runtime: shoal, crun, runc, or one of `runtimes`
    # Run containers in user namespaces, with the ids that this user[:group] has in /etc/subuid and
    # /etc/subgid. "default" means the user dockremap. "": no user namespaces
    userns_remap: str = ""
    runtimes: dict[str, str] = {}  # more OCI runtimes: name = "/path/to/program"
    listen_port: int = 2377  # port of the cluster listener, at which other nodes reach this node
    # IPv4 address or interface of the cluster listener, maybe with a port (default: listen_port).
    # If it is set, `swarm init` and `swarm join` refuse another --listen-addr.
    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    data_path_port: int = 4789  # UDP port for VXLAN, the same on all nodes
    # Addresses or CIDRs from which overlay packets are accepted, besides those of the nodes
    data_path_sources: tuple[str, ...] = ()
    mtu: int = 0  # MTU between nodes; 0: that of the node's network interface
    node_pool: str = "10.192.0.0/10"  # divided into one /22 for each node, for its containers
    # Subnets of overlay networks come from this pool, unless `swarm init` sets another pool.
    # Addresses in `node_pool` are left out.
    overlay_pool: str = "10.0.0.0/8"
    dns: tuple[str, ...] = ()  # upstream DNS resolvers; default: those of the machine
    # host[:port] or CIDR of registries for which any certificate, or plain HTTP, is accepted
    insecure_registries: tuple[str, ...] = ()
    # Mirrors that are asked first, such as "docker.io" = ["https://…"]
    registry_mirrors: dict[str, tuple[str, ...]] = {}
    # TLS files for registries, as in Docker. HOST[:PORT]/*.crt are authorities.
    # HOST[:PORT]/*.cert and *.key are the client certificate and its key.
    registry_certs: Path = Path("/etc/docker/certs.d")
    proxies: HttpProxyConfig = HttpProxyConfig()  # proxies for servers outside the cluster
    image_cleanup: ImageCleanupConfig = ImageCleanupConfig()
    # Protect stateful services and the daemon when memory or disk space runs out
    resource_guards: bool = True
    # Directories with files that describe plugins (NAME.sock, NAME.spec, NAME.json), as in Docker
    plugin_dirs: tuple[Path, ...] = (
        Path("/run/docker/plugins"),
        Path("/etc/docker/plugins"),
        Path("/usr/lib/docker/plugins"),
    )
    # Seconds between the stop signal and the kill, for containers that set no other time
    stop_grace_s: float = 10.0
    # Soft limit of open files in containers; 0: the limit with which the daemon started
    container_open_files: int = 0
    # Default log driver. `log_opts` apply to all containers that use this driver.
    log_driver: str = "json-file"  # or local, none, syslog, fluentd, gelf, journald
    log_opts: dict[str, str] = {}  # max-size = "10m", max-file = "3", compress = "true", …
    log_level: str = "info"
    raft: RaftTiming = RaftTiming()

    def __post_init__(self) -> None:
        if self.log_level not in LEVELS:
            raise ValueError(f"log_level is {self.log_level!r}; use one of {', '.join(LEVELS)}")
        for name in ("listen_port", "data_path_port"):
            if not 0 < getattr(self, name) < 65536:
                raise ValueError(f"{name} is {getattr(self, name)}; use a port from 1 to 65535")
        for name, given in (("listen_addr", self.listen_addr), ("access_addr", self.access_addr)):
            port = given.partition(":")[2]
            if ":" in given and not (is_whole_number(port) and 0 < int(port) < 65536):
                raise ValueError(f"{name} is {given!r}; write it as in 0.0.0.0:2378")
        for name in ("node_pool", "overlay_pool"):
            try:
                ipaddress.IPv4Network(getattr(self, name))
            except ValueError as error:
                raise ValueError(f"{name}: {error}; write it as in 10.0.0.0/8") from error
        for source in self.data_path_sources:
            try:
                ipaddress.IPv4Network(source)
            except ValueError as error:
                raise ValueError(
                    f"data_path_sources: {error}; write it as in 192.0.2.1 or 192.0.2.0/28"
                ) from error
        for server in self.dns:
            try:
                ipaddress.ip_address(server)
            except ValueError as error:
                raise ValueError(f"dns: {error}; give the addresses of resolvers") from error
        if self.mtu and not 576 <= self.mtu <= 65535:
            raise ValueError(f"mtu is {self.mtu}; use 576 to 65535, or 0 for the interface's own")
        if ".." in self.cgroup_parent.split("/"):
            raise ValueError(f"cgroup_parent: {self.cgroup_parent!r} must not contain ..")
        for registry in self.insecure_registries:
            if "://" in registry:
                raise ValueError(f"insecure_registries: {registry!r}: write HOST[:PORT] or a CIDR")
        if ipaddress.IPv4Network(self.node_pool).prefixlen > 20:
            raise ValueError(f"node_pool: {self.node_pool} is too small for two nodes; use a /20")
        for name in ("tlscacert", "tlscert", "tlskey"):
            if bool(getattr(self, name)) != self.tlsverify:
                raise ValueError(
                    f"{name}: set all of tlsverify, tlscacert, tlscert and tlskey, or none"
                )
        self._check_resources()
        for right in self.service_rights:
            if right not in SERVICE_RIGHTS:
                raise ValueError(
                    f"service_rights: {right!r} is not known; use {' or '.join(SERVICE_RIGHTS)}"
                )
        for name, path in self.runtimes.items():
            if not path.startswith("/") or name == "shoal":
                raise ValueError(
                    f"runtimes.{name} = {path!r}: use an absolute path, and not the name shoal"
                )
        for host, mirrors in self.registry_mirrors.items():
            for url in mirrors:
                parts = urlsplit(url)
                is_odd = parts.path.strip("/") and set(url) & set("@?#")
                if parts.scheme not in ("http", "https") or not parts.hostname or is_odd:
                    raise ValueError(
                        f"registry_mirrors: {url!r} of {host} must be http(s)://HOST[:PORT][/PATH]"
                    )
        if self.container_open_files < 0:
            raise ValueError(f"container_open_files is {self.container_open_files}; use 0 or more")
        if not 0 <= self.stop_grace_s < math.inf:
            raise ValueError(f"stop_grace_s is {self.stop_grace_s:g}; use 0 or more")

    def _check_resources(self) -> None:
        try:
            generic_resources.parse(self.node_generic_resources)
        except Invalid as error:
            raise ValueError(f"node_generic_resources: {error}") from error
        known = {line.partition("=")[0] for line in self.node_generic_resources}
        for key, access in self.resource_access.items():
            if key not in known and key not in self.node_generic_resources:
                raise ValueError(
                    f"resource_access.{key!r}: node_generic_resources has no such kind or resource"
                )
            for path in (*access.devices, *access.binds):
                if not path.startswith("/"):
                    raise ValueError(f"resource_access.{key!r}: {path!r} is not an absolute path")

    @property
    def cluster_port(self) -> int:
        """Return the TCP port for other nodes.

        If `listen_addr` is not set, `swarm init` and `swarm join` can choose another port.
        """
        return int(self.listen_addr.partition(":")[2] or self.listen_port)

    @property
    def csi_directory(self) -> Path:
        """Return the directory with the sockets of storage plugins."""
        return self.run_dir / "csi"

    @property
    def api_hosts(self) -> tuple[str, ...]:
        """Return the addresses at which the HTTP API listens."""
        return self.hosts or (f"unix://{self.run_dir}/shoal.sock",)


def load_config(path: Path | None, overrides: dict[str, object] | None = None) -> DaemonConfig:
    """Return the settings in the file `path`, if given. `overrides` have priority.

    Raises Invalid if the file cannot be read or has an error. Some values, such as `hosts`, are
    checked only when they are used.
    """
    values: dict[str, object] = {}
    if path is not None:
        try:
            values = _parse(path.read_bytes())
        except OSError as error:
            raise Invalid(f"cannot read the configuration file {path}: {error.strerror}") from error
        except (ValueError, RecursionError) as error:
            raise Invalid(f"{path} is not valid TOML: {error}") from error
    values |= overrides or {}
    try:
        return msgspec.convert(values, DaemonConfig, strict=False, dec_hook=_path)
    except msgspec.ValidationError as error:
        raise Invalid(f"{path or 'command line'}: {_plain(str(error))}") from error


def _parse(data: bytes) -> dict[str, object]:
    """Return the settings in a file's bytes, which must be UTF-8 text. Any line ends are accepted.

    Raises ValueError, which explains the cause.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ValueError("it is not UTF-8 text but UTF-16; save it as UTF-8")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        number = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"it is not UTF-8 text: see line {number}; save it as UTF-8") from error
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        # matches text: tomllib's
        found = _LINE.search(str(error))
        line = text.splitlines()[int(found[1]) - 1 :][:1] if found else []
        raise ValueError(f"{error}{_hint(line[0]) if line else ''}") from error


def _hint(line: str) -> str:
    """Return the end of a message about `line`, which is not valid TOML. Add advice if possible."""
    if set(line) & _CURLY:
        advice = "; use straight quotes"
    elif strange := [char for char in line if char != "\t" and not char.isprintable()]:
        advice = f"; it has the invisible character U+{ord(strange[0]):04X}: type the line again"
    elif _BARE_TEXT.match(line):
        advice = "; put text in quotes"
    else:
        advice = ""
    return f": {ascii(line) if not line.isprintable() else line.strip()}{advice}"


def _plain(complaint: str) -> str:
    """Return an error of msgspec in plainer words, with the setting's name first if it is known."""
    text, _, where = complaint.partition(" - at `$")
    found = _UNKNOWN.search(text)
    if where and found and found[1] in DaemonConfig.__struct_fields__:
        text += "; move it above the first line with [ ]"
    text = text.replace("Object contains unknown field", "there is no setting")
    return f"{where.strip('.`')}: {text}" if where else text


def _path(kind: type, value: object) -> object:
    if kind is Path and isinstance(value, str | Path):
        # Absolute, because the daemon's helper processes have other working directories
        return Path(value).absolute()
    raise TypeError(f"expected {kind.__name__}, got {value!r}")


# Directory under the state directory with the cluster's backups; kept when the node leaves the
# cluster
BACKUPS_DIRECTORY = "backups"
# File in the state directory with the joins that may have to be withdrawn
JOIN_ATTEMPTS_FILE = "join-attempts.json"
SWARM_DIRECTORY = (
    "swarm"  # directory under the state directory with the files of the cluster membership
)
