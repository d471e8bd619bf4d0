"""Converts the config.json of an OCI bundle for the built-in runtime. Does no I/O.

Some members that this runtime does not support are refused, with an error that names the member.
Others are ignored.
"""

from typing import Any

from worker.runtime import capabilities, mount_options
from worker.runtime.cgroups.devices import DENY_ALL, TUN, USUAL
from worker.runtime.oci_plan import PREFIX, PlanError, translate_field_errors
from worker.runtime.sysctls import sysctl_namespace

VERSION = "1.1.0"
_REFUSED_LINUX = ("intelRdt", "personality", "timeOffsets", "mountLabel", "uidMappings",
                  "gidMappings", "netDevices")  # fmt: skip
_REFUSED_PROCESS = ("selinuxLabel", "ioPriority", "scheduler", "execCPUAffinity")
_REMEDIES = {
    "selinuxLabel": "turn labels off where you start the container, as with podman's "
    "--security-opt label=disable, or selinux = false in CRI-O",
    "mountLabel": "turn labels off where you start the container, as with podman's "
    "--security-opt label=disable, or selinux = false in CRI-O",
    "hugepageLimits": "start the container without limits for huge pages",
}
_REFUSED_RESOURCES = ("hugepageLimits", "network", "rdma")
_LONGEST_ID = 255  # maximum length in bytes, because the id is the name of a directory
_PROPAGATION = ("private", "rprivate", "slave", "rslave", "")


def check_id(identity: str) -> str:
    """Return `identity` if it is a valid container id. Raises PlanError."""
    allowed = all(letter.isalnum() or letter in "+-._" for letter in identity)
    if not identity or not allowed or identity.startswith("."):
        raise PlanError(
            f"container id {identity!r}: use letters, digits, +, -, . and _, but no . at the start"
        )
    if len(identity.encode()) > _LONGEST_ID:
        raise PlanError(f"container id {identity!r}: use at most {_LONGEST_ID} bytes")
    return identity


@translate_field_errors()
def convert_config(
    config: dict[str, Any], bundle: str, identity: str, filter_: str
) -> dict[str, Any]:
    """Return `config` for the built-in runtime, with absolute paths. Raises PlanError.

    `filter_` is the path of the file with the compiled seccomp filter.
    """
    if not isinstance(config, dict) or "ociVersion" not in config:
        raise PlanError("config.json is not an OCI configuration: ociVersion is missing")
    if not str(config["ociVersion"]).startswith("1."):
        raise PlanError(f"ociVersion {config['ociVersion']!r} is not 1.x")
    linux, process = config.get("linux") or {}, config.get("process") or {}
    _refuse("linux", linux, _REFUSED_LINUX)
    _refuse("process", process, _REFUSED_PROCESS)
    _refuse("linux.resources", linux.get("resources") or {}, _REFUSED_RESOURCES)
    if linux.get("rootfsPropagation", "") not in _PROPAGATION:
        text = linux["rootfsPropagation"]
        raise PlanError(f"linux.rootfsPropagation = {text!r}: only private and slave are supported")
    _check_namespaces(config, linux)
    notes = {k: v for k, v in (config.get("annotations") or {}).items() if not k.startswith(PREFIX)}
    if linux.get("seccomp"):
        notes[f"{PREFIX}seccomp"] = filter_
    return config | {
        "root": {
            **(config.get("root") or {}),
            "path": _absolute((config.get("root") or {}).get("path", ""), bundle),
        },
        "mounts": [_mount(entry, bundle) for entry in config.get("mounts") or ()],
        "annotations": notes,
        "linux": linux
        | {
            "cgroupsPath": cgroup_path(linux.get("cgroupsPath") or "", identity),
            "resources": _with_usual_devices(linux.get("resources") or {}),
        },
    }


def _refuse(where: str, holder: dict[str, Any], names: tuple[str, ...]) -> None:
    for name in names:
        if holder.get(name):
            remedy = f": {_REMEDIES[name]}" if name in _REMEDIES else ""
            raise PlanError(f"{where}.{name} is not supported by this runtime{remedy}")


def _check_namespaces(config: dict[str, Any], linux: dict[str, Any]) -> None:
    """Raise PlanError for names and sysctls that would change the machine, not the container."""
    own = {entry.get("type") for entry in linux.get("namespaces") or ()}
    settings = [(name, "uts") for name in ("hostname", "domainname") if config.get(name)]
    settings += [
        (f"linux.sysctl {name}", sysctl_namespace(name.replace("/", ".")))
        for name in linux.get("sysctl") or {}
    ]
    for name, kind in settings:
        if kind not in own:
            text = f"there is no namespace of the type {kind}" if kind else "it has no namespace"
            raise PlanError(f"{name} would change the whole machine, because {text}")


def _absolute(path: str, bundle: str) -> str:
    if not path:
        raise PlanError("root.path is missing")
    return path if path.startswith("/") else f"{bundle}/{path}"


def _with_usual_devices(resources: dict[str, Any]) -> dict[str, Any]:
    """Allow /dev/null and other usual devices. As with runc, all others need a rule."""
    return resources | {"devices": [DENY_ALL, *(resources.get("devices") or ()), *USUAL, TUN]}


def _mount(entry: dict[str, Any], bundle: str) -> dict[str, Any]:
    if entry.get("uidMappings") or entry.get("gidMappings"):
        raise PlanError(f"mounts: {entry.get('destination')}: idmapped mounts are not supported")
    source, options = entry.get("source") or "", entry.get("options") or []
    if entry.get("type") == "shm-of":
        raise PlanError("mounts: the type shm-of is not for bundles")
    if {"bind", "rbind"} & {entry.get("type"), *options} and not source.startswith("/"):
        source = f"{bundle}/{source}"
    kind = "cgroup" if entry.get("type") == "cgroup2" else entry.get("type")
    return entry | {"source": source, "type": kind}


def cgroup_path(path: str, identity: str) -> str:
    """Return the path of the container's cgroup below the mount point.

    Raises PlanError for a path in systemd's form.
    """
    if ":" in path:
        raise PlanError(
            f"linux.cgroupsPath = {path!r}: systemd's cgroups are not supported; set the cgroup "
            "driver to cgroupfs where you start the container"
        )
    return path.strip("/") or f"shoal-runtime/{identity}"


def oci_state(
    identity: str, status: str, pid: int, bundle: str, notes: dict[str, str]
) -> dict[str, Any]:
    """Return the container's state in the format of OCI."""
    shown: dict[str, Any] = {"ociVersion": VERSION, "id": identity, "status": status}
    if status != "stopped":
        shown["pid"] = pid
    return shown | {"bundle": bundle, "annotations": notes}


def features() -> dict[str, Any]:
    """Return the runtime's features in the format of OCI (features.md)."""
    return {
        "ociVersionMin": "1.0.0",
        "ociVersionMax": VERSION,
        "hooks": [
            "prestart", "createRuntime", "createContainer", "startContainer", "poststart",
            "poststop",
        ],
        "mountOptions": mount_options.supported_options(),
        "linux": {
            "namespaces": ["cgroup", "ipc", "mount", "network", "pid", "uts"],
            "capabilities": list(capabilities.NAMES),
            "cgroup": {"v1": True, "v2": True, "systemd": False, "systemdUser": False,
                       "rdma": False},
            "seccomp": {"enabled": True},
            "apparmor": {"enabled": True},
            "selinux": {"enabled": False},
            "intelRdt": {"enabled": False},
        },
    }  # fmt: skip


def example_config(rootfs: str = "rootfs") -> dict[str, Any]:
    """Return an example configuration: a shell with the usual isolation."""
    safe = ["nosuid", "noexec", "nodev"]
    caps = ["CAP_AUDIT_WRITE", "CAP_KILL", "CAP_NET_BIND_SERVICE"]
    pts = ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]
    rows = [
        ("/proc", "proc", "proc", safe),
        ("/dev", "tmpfs", "tmpfs", ["nosuid", "strictatime", "mode=755", "size=65536k"]),
        ("/dev/pts", "devpts", "devpts", pts),
        ("/dev/shm", "tmpfs", "shm", [*safe, "mode=1777", "size=65536k"]),
        ("/dev/mqueue", "mqueue", "mqueue", safe),
        ("/sys", "sysfs", "sysfs", [*safe, "ro"]),
        ("/sys/fs/cgroup", "cgroup", "cgroup", [*safe, "relatime", "ro"]),
    ]
    return {
        "ociVersion": VERSION,
        "process": {
            "terminal": False,
            "user": {"uid": 0, "gid": 0},
            "args": ["sh"],
            "env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
            "cwd": "/",
            "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), caps),
            "rlimits": [{"type": "RLIMIT_NOFILE", "hard": 1024, "soft": 1024}],
            "noNewPrivileges": True,
        },
        "root": {"path": rootfs, "readonly": True},
        "hostname": "shoal",
        "mounts": [
            {"destination": target, "type": kind, "source": source, "options": options}
            for target, kind, source, options in rows
        ],
        "linux": {
            "resources": {"devices": [{"allow": False, "access": "rwm"}]},
            "namespaces": [
                {"type": kind} for kind in ("pid", "network", "ipc", "uts", "mount", "cgroup")
            ],
            "maskedPaths": ["/proc/acpi", "/proc/kcore", "/proc/keys", "/proc/latency_stats",
                            "/proc/timer_list", "/proc/sched_debug", "/sys/firmware",
                            "/proc/scsi"],
            "readonlyPaths": ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys",
                              "/proc/sysrq-trigger"],
        },
    }  # fmt: skip
