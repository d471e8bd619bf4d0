"""Compares Shoal's seccomp filters with those that libseccomp makes, called as runc calls it."""

import ctypes
import os
import random
import tempfile

import pytest

from tests.support.seeds import FIRST
from tests.unit.worker.runtime.seccomp.bpf_interpreter import ALLOW, EPERM, I386, X86_64, execute
from worker.runtime.seccomp import default
from worker.runtime.seccomp.profile import compile_oci, syscall_numbers

try:
    LIB = ctypes.CDLL("libseccomp.so.2")
except OSError:
    pytest.skip("libseccomp2 is not installed", allow_module_level=True)
LIB.seccomp_init.restype = ctypes.c_void_p

OPERATORS = [f"SCMP_CMP_{name}" for name in ("NE", "LT", "LE", "EQ", "GE", "GT", "MASKED_EQ")]
NAMES = ("kill", "ioctl", "socket", "connect", "accept", "send", "shmget", "semop", "msgrcv")
VALUES = (0, 1, 3, 18, 0xFFFFFFFF, 1 << 32, (1 << 32) + 3, (1 << 64) - 1)
BOTH = ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"]
ACTIONS = ("SCMP_ACT_ALLOW", "SCMP_ACT_ERRNO")


class Comparison(ctypes.Structure):
    _fields_ = (
        ("index", ctypes.c_uint),
        ("op", ctypes.c_int),
        ("value", ctypes.c_uint64),
        ("two", ctypes.c_uint64),
    )


def action(name: str, code: int | None) -> int:
    return ALLOW if name == "SCMP_ACT_ALLOW" else 0x50000 | (1 if code is None else code)


def by_libseccomp(profile: dict) -> bytes | None:
    """Return the filter for x86-64 and x86, or None if libseccomp refuses a rule."""
    usual = action(profile["defaultAction"], profile.get("defaultErrnoRet"))
    context = ctypes.c_void_p(LIB.seccomp_init(ctypes.c_uint32(usual)))
    try:
        for audit in (X86_64, I386):
            LIB.seccomp_arch_add(context, ctypes.c_uint32(audit))
        # libseccomp 2.5 forgets to load the call's number if the first call of its list exists
        # only behind socketcall or ipc. So put another one first.
        first = LIB.seccomp_syscall_resolve_name(b"getpid")
        LIB.seccomp_syscall_priority(context, first, 255)
        other = ctypes.c_uint32(EPERM if usual == ALLOW else ALLOW)
        LIB.seccomp_rule_add_array(context, other, first, 0, None)
        for rule in profile["syscalls"]:
            wanted = action(rule["action"], rule.get("errnoRet"))
            tests = [
                (one["index"], OPERATORS.index(one["op"]) + 1, one["value"], one.get("valueTwo", 0))
                for one in rule.get("args", ())
            ]
            twice = len({test[0] for test in tests}) < len(tests)
            for name in rule["names"] if wanted != usual else ():
                call = LIB.seccomp_syscall_resolve_name(name.encode())
                for some in ([[one] for one in tests] if twice else [tests]) * (call != -1):
                    array = (Comparison * len(some))(*some)
                    code = ctypes.c_uint32(wanted)
                    if LIB.seccomp_rule_add_array(context, code, call, len(some), array):
                        return None
        with tempfile.TemporaryFile() as file:
            assert LIB.seccomp_export_bpf(context, file.fileno()) == 0
            return os.pread(file.fileno(), 1 << 16, 0)
    finally:
        LIB.seccomp_release(context)


def random_rule(rng: random.Random, name: str, action: str, most: int) -> dict:
    tests = [
        {"index": rng.randrange(2), "op": rng.choice(OPERATORS), "value": rng.choice(VALUES)}
        for _ in range(rng.randint(0, most))
    ]
    for test in tests:
        if test["op"] == "SCMP_CMP_MASKED_EQ":
            test["valueTwo"] = rng.choice(VALUES)
    if len({test["index"] for test in tests}) < len(tests):
        # libseccomp's own tree goes wrong for some overlapping ranges.
        tests = [test | {"op": "SCMP_CMP_EQ", "valueTwo": 0} for test in tests]
    return {"names": [name], "action": action, "args": tests}


def decisions(rng: random.Random, profile: dict):
    """Yield a call, Shoal's decision, and that of libseccomp."""
    if (theirs := by_libseccomp(profile)) is None:
        return
    ours = compile_oci(profile, "x86_64")
    for machine, audit in (("x86_64", X86_64), ("i386", I386)):
        for name in sorted(syscall_numbers(machine).keys() & {*NAMES, "socketcall", "ipc"}):
            firsts = (1, 3, 5, 9, 12, 23) if name in ("socketcall", "ipc") else VALUES
            for first in rng.sample(firsts, 4):
                call = syscall_numbers(machine)[name], audit, first, rng.choice(VALUES)
                yield (machine, name, *call[2:]), execute(ours, *call), execute(theirs, *call)


def test_one_rule_for_each_call_is_decided_as_by_libseccomp() -> None:
    rng, seen = random.Random(FIRST + 1), set()
    for _ in range(100):
        usual, other = rng.sample(ACTIONS, 2)
        rules = [random_rule(rng, name, other, 2) for name in rng.sample(NAMES, 4)]
        # Name a new call: runc itself answers calls that are newer than all of the profile.
        rules.append({"names": ["clone3"], "action": usual})
        profile = {"defaultAction": usual, "architectures": BOTH, "syscalls": rules}
        for call, ours, theirs in decisions(rng, profile):
            assert ours == theirs, (call, profile)
            seen.add((call[1], ours))
    assert {(name, what) for name in (*NAMES[:4], "ipc") for what in (ALLOW, EPERM)} <= seen


def test_contradicting_rules_allow_nothing_that_libseccomp_refuses() -> None:
    rng, refused = random.Random(FIRST + 2), 0
    for _ in range(100):
        names = rng.choices(("kill", "socket", "socketcall"), k=4)
        rules = [
            random_rule(rng, name, rng.choice(ACTIONS), 1) | {"errnoRet": rng.choice((1, 13))}
            for name in names
        ]
        for test in (test for rule in rules for test in rule["args"]):
            test |= {"op": "SCMP_CMP_EQ", "valueTwo": 0}
        profile = {"defaultAction": rng.choice(ACTIONS), "architectures": BOTH, "syscalls": rules}
        for call, ours, theirs in decisions(rng, profile):
            assert ours != ALLOW or theirs == ALLOW, (call, profile)
            refused += theirs != ALLOW
    assert refused > 1000


def test_the_default_filter_decides_like_its_profile_in_libseccomp() -> None:
    ours = default.default_filter(frozenset(), "x86_64")
    theirs = by_libseccomp(default.default_profile(frozenset(), "x86_64"))
    for machine, audit in (("x86_64", X86_64), ("i386", I386)):
        for name, number in syscall_numbers(machine).items():
            if LIB.seccomp_syscall_resolve_name(name.encode()) != -1:  # it lacks the newest
                allowed = [execute(each, number, audit, 8) == ALLOW for each in (ours, theirs)]
                assert allowed[0] == allowed[1], (machine, name)
