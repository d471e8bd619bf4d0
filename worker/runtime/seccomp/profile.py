"""Compiles the seccomp profiles of users, in Docker's or OCI's JSON, for the kernel.

Does no I/O, except to read the numbers of the system calls from a file of this package.
"""

import contextlib
import errno
import functools
import itertools
import json
import os
from collections.abc import Iterator
from typing import Any

from worker.runtime.seccomp import bpf

_AUDIT = {"x86_64": 0xC000003E, "i386": 0x40000003, "aarch64": 0xC00000B7, "arm": 0x40000028}
OURS = {
    "x86_64": "SCMP_ARCH_X86_64",
    "i386": "SCMP_ARCH_X86",
    "aarch64": "SCMP_ARCH_AARCH64",
    "arm": "SCMP_ARCH_ARM",
}
_GO = {"x86_64": "amd64", "aarch64": "arm64"}
# Architecture of the 32-bit programs that the machine's kernel also runs.
_COMPAT = {"x86_64": ("i386",), "aarch64": ("arm",)}
# Bit in the numbers of x32 system calls, which have the same audit number as those of x86-64.
_X32 = 0x40000000
_ACTIONS = {
    "SCMP_ACT_KILL": 0,
    "SCMP_ACT_KILL_THREAD": 0,
    "SCMP_ACT_KILL_PROCESS": bpf.KILL_PROCESS,
    "SCMP_ACT_TRAP": 0x00030000,
    "SCMP_ACT_ERRNO": bpf.ERRNO,
    "SCMP_ACT_TRACE": 0x7FF00000,
    "SCMP_ACT_LOG": 0x7FFC0000,
    "SCMP_ACT_ALLOW": bpf.ALLOW,
}
_WITH_VALUE = ("SCMP_ACT_ERRNO", "SCMP_ACT_TRACE")
_LETS_RUN = (bpf.return_action(bpf.ALLOW), bpf.return_action(_ACTIONS["SCMP_ACT_LOG"]))
# 32-bit x86 programs can also make these calls through socketcall(2) or ipc(2), whose first
# argument is the position in this list (linux/net.h, linux/ipc.h).
_MULTIPLEXED = {
    "socketcall": "- socket bind connect listen accept getsockname getpeername socketpair send "
    "recv sendto recvfrom shutdown setsockopt getsockopt sendmsg recvmsg accept4 recvmmsg sendmmsg",
    "ipc": "- semop semget semctl semtimedop - - - - - - msgsnd msgrcv msgget msgctl - - - - - - "
    "shmat shmdt shmget shmctl",
}
_THROUGH = {
    name: (door, number)
    for door, names in _MULTIPLEXED.items()
    for number, name in enumerate(names.split())
    if name != "-"
}
_RULE = ("names", "action", "errnoRet", "args")  # the fields of a rule that OCI also has
_LOAD_CONSTANT = 0x00  # BPF_LD | BPF_IMM
_MOST_RULES = 10_000
_LARGEST = 1 << 20  # maximum size of a profile in bytes


class ProfileError(ValueError):
    """Raised for a profile that cannot be used. The text says what is wrong."""


@contextlib.contextmanager
def _refusing_wrong_values() -> Iterator[None]:
    """Within this context, a value of a wrong type or form raises ProfileError."""
    try:
        yield
    except ProfileError:
        raise
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError) as error:
        raise ProfileError(f"a value has a wrong type or form: {error}") from error


def compatible_architectures(machine: str) -> list[str]:
    """Return `machine`, and the architecture of the 32-bit programs that it also runs."""
    return [machine, *_COMPAT.get(machine, ())]


@functools.cache
def syscall_numbers(machine: str) -> dict[str, int]:
    """Return the numbers of an architecture's system calls, by name."""
    with open(os.path.join(os.path.dirname(__file__), "calls.json")) as file:
        table = json.load(file)
    words = " ".join(table[machine]).split()
    return {name: int(number) for name, number in zip(words[::2], words[1::2], strict=True)}


@_refusing_wrong_values()
def to_oci_profile(
    text: str, capabilities: frozenset[str], kernel: tuple[int, int], machine: str = ""
) -> dict[str, Any]:
    """Convert a profile in Docker's format to OCI's `linux.seccomp`, for these `capabilities`.

    Raises ProfileError.
    """
    machine = machine or os.uname().machine
    if len(text) > _LARGEST:
        raise ProfileError(f"the profile is longer than {_LARGEST} bytes")
    try:
        profile = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ProfileError(f"the profile is not JSON: {error}") from error
    if not isinstance(profile, dict):
        raise ProfileError("the profile is not a JSON object")
    rule_filter = _RuleFilter(capabilities, kernel, _GO.get(machine, machine))
    found = {
        "defaultAction": profile.get("defaultAction"),
        "architectures": _architectures(profile, machine),
        "syscalls": [
            {key: rule[key] for key in _RULE if rule.get(key) is not None}
            | ({"names": [rule["name"]]} if rule.get("name") else {})
            for rule in _list(profile, "syscalls")
            if rule_filter.applies(rule)
        ],
    }
    if profile.get("defaultErrnoRet") is not None:
        found["defaultErrnoRet"] = profile["defaultErrnoRet"]
    if profile.get("listenerPath"):
        raise ProfileError("listenerPath: notification of another process is not supported")
    compile_oci(found, machine)
    return found


class _RuleFilter:
    """Decides which rules of a profile in Docker's format apply to a container."""

    def __init__(self, capabilities: frozenset[str], kernel: tuple[int, int], arch: str) -> None:
        self._capabilities = capabilities
        self._kernel = kernel
        self._arch = arch

    def applies(self, rule: dict[str, Any]) -> bool:
        if not isinstance(rule, dict):
            raise ProfileError("syscalls: an entry is not an object")
        includes, excludes = rule.get("includes") or {}, rule.get("excludes") or {}
        return all(self._met(includes)) and not any(self._met(excludes))

    def _met(self, filter_: dict[str, Any]) -> list[bool]:
        met = [capability in self._capabilities for capability in filter_.get("caps") or ()]
        if arches := filter_.get("arches"):
            met.append(self._arch in arches)
        if least := filter_.get("minKernel"):
            met.append(self._kernel >= _version(least))
        return met


def _version(text: str) -> tuple[int, int]:
    try:
        major, minor = text.split(".")[:2]
        return int(major), int(minor)
    except ValueError:
        raise ProfileError(f"minKernel: {text!r} is not like 4.8") from None


def _list(profile: dict[str, Any], name: str) -> list[Any]:
    value = profile.get(name) or []
    if not isinstance(value, list):
        raise ProfileError(f"{name} is not a list")
    return value


def _architectures(profile: dict[str, Any], machine: str) -> list[str]:
    if profile.get("architectures") and profile.get("archMap"):
        raise ProfileError("use either architectures or archMap, not both")
    for entry in _list(profile, "archMap"):
        if entry.get("architecture") == OURS.get(machine):
            return [entry["architecture"], *(entry.get("subArchitectures") or ())]
    return list(_list(profile, "architectures"))


@_refusing_wrong_values()
def compile_oci(profile: dict[str, Any], machine: str = "") -> bytes:
    """Convert OCI's `linux.seccomp` to a BPF program for the kernel. Raises ProfileError.

    Unknown names of system calls are ignored, as in libseccomp. The filter lets no call run that
    runc's filter would refuse; `_blocks` says where it is stricter.
    """
    machine = machine or os.uname().machine
    if machine not in _GO:
        raise ProfileError(f"no table of system calls for {machine}")
    if profile.get("flags") or profile.get("listenerPath"):
        raise ProfileError("flags and listenerPath are not supported")
    named = profile.get("architectures") or []
    machines = [machine, *(m for m in _COMPAT.get(machine, ()) if OURS[m] in named)]
    default = bpf.return_action(_action(profile, "defaultAction", "defaultErrnoRet"))
    rules, unknown = profile.get("syscalls") or [], bpf.return_action(bpf.ERRNO | errno.ENOSYS)
    refuses = default not in _LETS_RUN and profile["defaultAction"] != "SCMP_ACT_TRACE"
    tables = []
    for name in machines:
        blocks = _blocks(rules, name, default)
        # As in runc, calls that are newer than the profile seem not to exist. Only then do
        # libraries use older calls instead, such as clone for clone3.
        calls = (call for rule in rules for call in rule.get("names") or ())
        newest = max((syscall_numbers(name).get(call, 0) for call in calls), default=0)
        ranges = bpf.syscall_ranges(
            blocks, newest, default, unknown if refuses and newest else default
        )
        if name == "x86_64":
            ranges.append((_X32, unknown))
        tables.append((_AUDIT[name], ranges))
    try:
        return bpf.assemble(tables)
    except ValueError as error:
        raise ProfileError(str(error)) from error


def _blocks(rules: list[dict[str, Any]], machine: str, default: bpf.Block) -> dict[int, bpf.Block]:
    """Return the instructions for each system call that has rules.

    If rules contradict each other, the one that refuses the call wins. In libseccomp, a rule
    without conditions wins even if it allows, and the order of the others is not defined.
    """
    table = syscall_numbers(machine)
    found: dict[str, list[tuple[bpf.Block, bpf.Block]]] = {}  # conditions with action, and action
    derived: dict[str, list[tuple[bpf.Block, bpf.Block]]] = {}
    plain: dict[str, bpf.Block] = {}
    for name, tests, action in _single_rules(rules, default):
        if name in table and tests:
            found.setdefault(name, []).append((_conditions(tests, action, machine), action))
        elif name in table and plain.setdefault(name, action) in _LETS_RUN and action != default:
            plain[name] = plain[name] if action in _LETS_RUN else action
        if machine == "i386" and name in _THROUGH and action != default:
            door, number = _THROUGH[name]
            # The kernel ignores the upper bits of ipc's first argument.
            which = {"op": "SCMP_CMP_MASKED_EQ", "value": 0xFFFF, "valueTwo": number}
            through = [which, *(test for test in tests if test.get("index", 0))]
            derived.setdefault(door, []).append((_conditions(through, action, machine), action))
    for door in derived.keys() - plain.keys():
        found.setdefault(door, []).extend(derived[door])
    blocks = {}
    for name in {**plain, **found}:
        last, tested = plain.get(name, default), found.get(name, [])
        if last not in (default, *_LETS_RUN):
            tested = [item for item in tested if item[1] not in _LETS_RUN]
        tested.sort(key=lambda item: item[1] in (default, *_LETS_RUN))
        blocks[table[name]] = (*(one for block, _ in tested for one in block), *last)
    return blocks


def _single_rules(
    rules: list[dict[str, Any]], default: bpf.Block
) -> Iterator[tuple[str, list[dict[str, Any]], bpf.Block]]:
    """Yield a call's name, the tests that must all succeed, and the action, as runc reads rules."""
    count = 0
    for rule in rules:
        action = bpf.return_action(_action(rule, "action", "errnoRet"))
        tests, names = rule.get("args") or [], rule.get("names") or ()
        if isinstance(names, str):
            raise ProfileError(f"names: {names[:80]!r} is not a list")
        if action == default and action in _LETS_RUN:
            continue
        # If an argument is tested twice, each test is a rule of its own.
        twice = len({test.get("index", 0) for test in tests}) < len(tests)
        for name, some in itertools.product(names, [[one] for one in tests] if twice else [tests]):
            if (count := count + 1) > _MOST_RULES:
                raise ProfileError(
                    f"the profile has more than {_MOST_RULES} rules for single calls"
                )
            yield name, some, action


def _action(holder: dict[str, Any], field: str, value_field: str) -> int:
    name = holder.get(field)
    if name not in _ACTIONS:
        raise ProfileError(f"{field} = {name!r} is not supported")
    value = holder.get(value_field)
    if name in _WITH_VALUE:
        return int(_ACTIONS[name] | ((errno.EPERM if value is None else int(value)) & 0xFFFF))
    return _ACTIONS[name]


def _conditions(tests: list[dict[str, Any]], action: bpf.Block, machine: str) -> bpf.Block:
    """Return instructions that do `action` if all tests succeed.

    If a test fails, the program jumps to the instruction after this block. The code is created from
    the last test to the first, because each jump depends on the length of the rest.
    """
    block = action
    for test in reversed(tests):
        block = _condition(test, len(block), 64 if machine in _GO else 32) + block
    return block


def _condition(test: dict[str, Any], rest: int, bits: int) -> bpf.Block:
    """Return the instructions for one test of an argument with this number of bits.

    If the test fails, they skip the `rest` instructions that follow them.
    """
    block = _comparison(test, rest, (1 << bits) - 1)
    # A 64-bit process can make a 32-bit call with any upper half, which the kernel then ignores.
    return block if bits == 64 else ((_LOAD_CONSTANT, 0, 0, 0), *block[1:])


def _comparison(test: dict[str, Any], rest: int, ones: int) -> bpf.Block:
    """Return the instructions for one test. The first of them loads the argument's upper half."""
    index, value = test.get("index", 0), int(test.get("value", 0)) & ones
    if not isinstance(index, int) or not 0 <= index <= 5:
        raise ProfileError(f"args: index {index} is not in 0 … 5")
    low, high = bpf.FIRST_ARGUMENT + 8 * index, bpf.FIRST_ARGUMENT + 8 * index + 4
    operator = test.get("op", "")
    if operator == "SCMP_CMP_MASKED_EQ":
        wanted = int(test.get("valueTwo", 0)) & value
        return _equal(low, high, wanted, rest, value)
    build = {
        "SCMP_CMP_EQ": lambda: _equal(low, high, value, rest),
        "SCMP_CMP_NE": lambda: _unequal(low, high, value, rest),
        "SCMP_CMP_GT": lambda: _above(low, high, value, rest, bpf.JUMP_GREATER),
        "SCMP_CMP_GE": lambda: _above(low, high, value, rest, bpf.JUMP_GREATER_EQUAL),
        "SCMP_CMP_LT": lambda: _below(low, high, value, rest, bpf.JUMP_GREATER_EQUAL),
        "SCMP_CMP_LE": lambda: _below(low, high, value, rest, bpf.JUMP_GREATER),
    }.get(operator)
    if build is None:
        raise ProfileError(f"args: op {operator!r} is not known")
    return build()


def _halves(value: int) -> tuple[int, int]:
    return value & 0xFFFFFFFF, value >> 32


def _equal(low: int, high: int, value: int, rest: int, mask: int = (1 << 64) - 1) -> bpf.Block:
    (low_value, high_value), (low_mask, high_mask) = _halves(value), _halves(mask)
    return (
        (bpf.LOAD, 0, 0, high),
        (bpf.AND, 0, 0, high_mask),
        (bpf.JUMP_EQUAL, 0, rest + 3, high_value),
        (bpf.LOAD, 0, 0, low),
        (bpf.AND, 0, 0, low_mask),
        (bpf.JUMP_EQUAL, 0, rest, low_value),
    )


def _unequal(low: int, high: int, value: int, rest: int) -> bpf.Block:
    low_value, high_value = _halves(value)
    return (
        (bpf.LOAD, 0, 0, high),
        (bpf.JUMP_EQUAL, 0, 2, high_value),
        (bpf.LOAD, 0, 0, low),
        (bpf.JUMP_EQUAL, rest, 0, low_value),
    )


def _above(low: int, high: int, value: int, rest: int, last: int) -> bpf.Block:
    low_value, high_value = _halves(value)
    return (
        (bpf.LOAD, 0, 0, high),
        (bpf.JUMP_GREATER, 3, 0, high_value),
        (bpf.JUMP_EQUAL, 0, rest + 2, high_value),
        (bpf.LOAD, 0, 0, low),
        (last, 0, rest, low_value),
    )


def _below(low: int, high: int, value: int, rest: int, last: int) -> bpf.Block:
    low_value, high_value = _halves(value)
    return (
        (bpf.LOAD, 0, 0, high),
        (bpf.JUMP_GREATER, rest + 3, 0, high_value),
        (bpf.JUMP_EQUAL, 0, 2, high_value),
        (bpf.LOAD, 0, 0, low),
        (last, rest, 0, low_value),
    )
