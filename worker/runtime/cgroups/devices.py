"""Restricts the devices that processes of a cgroup (version 2) can open, with a BPF program.

The kernel runs the program each time that a process opens a device or creates a device file.

`reduce_rules` and `device_filter_program` create the program without any I/O; `DeviceFilters` loads
and attaches it. The rules have OCI's form. They apply in their order, as in devices.allow and
devices.deny of cgroup version 1.
"""

import os
from typing import Any, NamedTuple

from worker.ebpf import bpf_syscall
from worker.ebpf.assembler import assemble

_ATTACH_CGROUP_DEVICE = 6
_ACCESS = {"m": 1, "r": 2, "w": 4}
_KINDS = {"b": 1, "c": 2}

DENY_ALL: dict[str, Any] = {"allow": False, "access": "rwm"}
# The device rules for containers that are not privileged. Such a container can create device files
# for all devices. It can open only the devices that are listed here, and those that the user gives
# it.
USUAL: tuple[dict[str, Any], ...] = (
    {"allow": True, "type": "c", "access": "m"},
    {"allow": True, "type": "b", "access": "m"},
    *(
        {"allow": True, "type": "c", "major": major, "minor": minor, "access": "rwm"}
        for major, minor in ((1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2))
    ),
    {"allow": True, "type": "c", "major": 136, "access": "rwm"},
)
# /dev/net/tun, which VPNs create or bind. Like runc, the runtime allows it although the OCI
# configuration has no rule for it. A new interface still needs CAP_NET_ADMIN.
TUN: dict[str, Any] = {"allow": True, "type": "c", "major": 10, "minor": 200, "access": "rwm"}


def allow_tun_device(resources: dict[str, Any]) -> dict[str, Any]:
    """If `resources` restricts devices, add the rule `TUN`."""
    rules = resources.get("devices")
    return resources | {"devices": [*rules, TUN]} if rules else resources


class DeviceExemption(NamedTuple):
    """Devices that are exceptions from the default rule. A number of -1 stands for all numbers."""

    kind: str
    major: int
    minor: int
    access: int


def reduce_rules(rules: "list[dict[str, Any]]") -> tuple[bool, list[DeviceExemption]]:
    """Return whether devices are allowed by default, and the exceptions from this."""
    default, found = True, dict[tuple[str, int, int], int]()
    for rule in rules:
        allow, kind = bool(rule["allow"]), rule.get("type") or "a"
        major, minor = (-1 if rule.get(part) is None else rule[part] for part in ("major", "minor"))
        if kind == "a":
            default, found = allow, {}
            continue
        access = sum(_ACCESS[letter] for letter in set(rule.get("access") or "rwm"))
        key = (kind, major, minor)
        if allow != default:
            found[key] = found.get(key, 0) | access
        elif key in found:
            found[key] &= ~access
    return default, [DeviceExemption(*key, access) for key, access in found.items() if access]


def device_filter_program(rules: "list[dict[str, Any]]") -> str:
    """Return the BPF program. The kernel allows an access if the program returns 1."""
    default, exceptions = reduce_rules(rules)
    parts = [_exception(number, one, default) for number, one in enumerate(exceptions)]
    return f"""
        w2 = u32[r1+0]          ; struct bpf_cgroup_dev_ctx: kind and access …
        w3 = w2
        w2 &= 0xffff
        w3 >>= 16
        w4 = u32[r1+4]          ; … major …
        w5 = u32[r1+8]          ; … and minor number
        {"".join(parts)}
        w0 = {int(default)}
        exit
    """


def _exception(number: int, exception: DeviceExemption, default: bool) -> str:
    """Return code that ends the program if the exception applies.

    An exception that allows access must cover all requested kinds of access (read, write, create).
    An exception that refuses access applies if it covers any of them.
    """
    other = f"goto other{number}"
    major = f"if r4 != {exception.major} {other}" if exception.major >= 0 else ""
    minor = f"if r5 != {exception.minor} {other}" if exception.minor >= 0 else ""
    return f"""
        if r2 != {_KINDS[exception.kind]} {other}
        {major}
        {minor}
        w6 = w3
        w6 &= {exception.access}
        if r6 {"== 0" if default else "!= r3"} {other}
        w0 = {int(not default)}
        exit
    other{number}:
    """


class DeviceFilters:
    """Loads the BPF programs, one for each set of device rules, and attaches them to cgroups.

    An attached program stays in force after this process has ended.
    """

    def __init__(self) -> None:
        self._loaded: dict[str, int] = {}
        self._available: bool | None = None

    @property
    def is_available(self) -> bool:
        """Whether this process may load BPF programs for devices. This is tested by loading one."""
        if self._available is None:
            program = assemble(device_filter_program([]))
            try:
                os.close(bpf_syscall.load_program(bpf_syscall.CGROUP_DEVICE, program))
            except OSError:
                self._available = False
            else:
                self._available = True
        return self._available

    def attach(self, directory: str, rules: "list[dict[str, Any]]") -> None:
        """Restrict the devices that processes of the cgroup `directory` may use. Raises OSError."""
        loaded = self._load(device_filter_program(rules))
        cgroup = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            bpf_syscall.attach_program(loaded, cgroup, _ATTACH_CGROUP_DEVICE)
        finally:
            os.close(cgroup)

    def _load(self, text: str) -> int:
        if text not in self._loaded:
            self._loaded[text] = bpf_syscall.load_program(bpf_syscall.CGROUP_DEVICE, assemble(text))
        return self._loaded[text]
