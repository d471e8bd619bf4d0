"""Runs the seccomp filter with a small interpreter, and checks which system calls are allowed."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.worker.runtime.seccomp.bpf_interpreter import (
    ALLOW,
    ARM,
    ENOSYS,
    EPERM,
    I386,
    KILL,
    X86_64,
    execute,
)
from worker.runtime.seccomp import default
from worker.runtime.seccomp import profile as seccomp_profile

NONE: frozenset[str] = frozenset()


DEFAULT = default.default_filter(NONE, "x86_64")


@pytest.mark.parametrize(
    "number", [0, 1, 2, 9, 59, 60, 157, 202, 231, 257, 317, 334, 424, 436, 449]
)
def test_common_system_calls_are_allowed(number: int) -> None:
    assert execute(DEFAULT, number) == ALLOW


@pytest.mark.parametrize(
    ("name", "number"),
    [
        ("mount", 165), ("umount2", 166), ("reboot", 169), ("init_module", 175), ("setns", 308),
        ("unshare", 272), ("bpf", 321), ("keyctl", 250), ("userfaultfd", 323), ("kexec_load", 246),
        ("io_uring_setup", 425), ("open_tree", 428), ("move_mount", 429), ("fsopen", 430),
        ("mount_setattr", 442), ("pivot_root", 155), ("open_by_handle_at", 304), ("syslog", 103),
        ("perf_event_open", 298), ("settimeofday", 164), ("swapon", 167), ("iopl", 172),
    ],
)  # fmt: skip
def test_privileged_system_calls_are_refused(name: str, number: int) -> None:
    assert execute(DEFAULT, number) == EPERM, name


def test_unknown_calls_get_enosys_and_other_architectures_are_killed() -> None:
    assert execute(DEFAULT, 5000) == ENOSYS
    assert execute(DEFAULT, 435) == ENOSYS  # clone3, whose flags a filter cannot read
    # mount, with the number that x32 programs use
    assert execute(DEFAULT, 0x40000000 + 165) == ENOSYS
    assert execute(DEFAULT, 0, audit=0xC00000B7) == KILL


def test_32_bit_system_calls_are_filtered_too() -> None:
    assert execute(DEFAULT, 21, I386) == EPERM  # mount
    assert execute(DEFAULT, 4, I386) == ALLOW  # write


def test_32_bit_programs_run_on_64_bit_arm() -> None:
    """Calls from 0xF0000 on exist only on Arm. Threads need one of them, set_tls."""
    given = json.dumps({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [allow("write", "set_tls")],
                        "archMap": [{"architecture": "SCMP_ARCH_AARCH64",
                                     "subArchitectures": ["SCMP_ARCH_ARM"]}]})  # fmt: skip
    own = seccomp_profile.compile_oci(
        seccomp_profile.to_oci_profile(given, NONE, (6, 1), "aarch64"), "aarch64"
    )
    for program in (default.default_filter(NONE, "aarch64"), own):
        assert execute(program, 4, ARM) == ALLOW  # write
        assert execute(program, 0xF0005, ARM) == ALLOW  # set_tls
        assert execute(program, 21, ARM) == EPERM  # mount
        assert execute(program, 0xF0007, ARM) != ALLOW
    shown = default.default_profile(NONE, "aarch64")
    assert shown["architectures"] == ["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    assert any("set_tls" in rule["names"] for rule in shown["syscalls"])


@pytest.mark.parametrize("flag", [1 << 17, 1 << 25, 1 << 26, 1 << 27, 1 << 28, 1 << 29, 1 << 30])
def test_clone_may_not_create_namespaces(flag: int) -> None:
    assert execute(DEFAULT, 56, X86_64, flag | 17) == EPERM
    assert execute(DEFAULT, 56, X86_64, 0x3D0F00) == ALLOW  # flags for a new thread


def test_socket_and_personality_are_filtered_by_argument() -> None:
    assert execute(DEFAULT, 41, X86_64, 2) == ALLOW
    assert [execute(DEFAULT, 135, X86_64, a) for a in (0, 8, 0xFFFFFFFF)] == [ALLOW] * 3
    assert execute(DEFAULT, 135, X86_64, 0x40000) == EPERM  # ADDR_NO_RANDOMIZE


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_crypto_and_vsock_sockets_are_refused(machine: str) -> None:
    """As with Docker, containers may not create AF_ALG (38) and AF_VSOCK (40) sockets.

    This also holds for other runtimes, and for 32-bit programs that use socket(2). The kernel
    ignores the upper half of the argument.
    """
    shown = default.default_profile(NONE, machine)
    for program in (
        default.default_filter(NONE, machine),
        seccomp_profile.compile_oci(shown, machine),
    ):
        for table in default._MACHINES[machine]:
            refused = {
                family
                for family in (*range(46), (1 << 32) + 2, (1 << 32) + 38, (1 << 32) + 40)
                if execute(program, table.numbers["socket"], table.audit, family) != ALLOW
            }
            assert refused == {38, 40, (1 << 32) + 38, (1 << 32) + 40}


def test_capabilities_allow_their_system_calls() -> None:
    admin = default.default_filter(frozenset({"CAP_SYS_ADMIN"}), "x86_64")
    assert [execute(admin, n) for n in (165, 272, 308, 321, 435)] == [ALLOW] * 5
    assert execute(admin, 56, X86_64, 1 << 17) == ALLOW
    assert execute(admin, 169) == EPERM  # reboot, which needs CAP_SYS_BOOT
    time = default.default_filter(frozenset({"CAP_SYS_TIME"}), "x86_64")
    assert execute(time, 164) == ALLOW


def test_denied_calls_are_refused_on_every_architecture() -> None:
    for machine, tables in default._MACHINES.items():
        program = default.default_filter(NONE, machine)
        for table in tables:
            for name, number in default._denied(table, NONE).items():
                assert execute(program, number, table.audit) == EPERM, (machine, name)


def test_an_unknown_architecture_is_refused() -> None:
    with pytest.raises(ValueError, match="no seccomp profile for vax"):
        default.default_filter(NONE, "vax")


def test_two_threads_can_write_the_filter_file_at_once(tmp_path: Path) -> None:
    """The first two containers of a node can start at the same time."""
    for number in range(20):
        cache = default.FilterCache(tmp_path / str(number))
        with ThreadPoolExecutor(4) as pool:
            paths = set(pool.map(cache.path, [NONE] * 4))
        (path,) = paths
        assert path.read_bytes() == default.default_filter(NONE)
        assert list(path.parent.iterdir()) == [path]


def compile_profile(**fields: Any) -> bytes:
    """Return the filter for a profile in Docker's JSON format, on x86-64."""
    text = json.dumps({"defaultAction": "SCMP_ACT_ERRNO", **fields})
    held = frozenset({"CAP_SYS_ADMIN"})
    return seccomp_profile.compile_oci(
        seccomp_profile.to_oci_profile(text, held, (6, 1), "x86_64"), "x86_64"
    )


def allow(*names: str, **fields: Any) -> dict[str, Any]:
    return {"names": names, "action": "SCMP_ACT_ALLOW", **fields}


def test_a_custom_profile_sets_the_action_for_each_call() -> None:
    program = compile_profile(
        defaultErrnoRet=38,
        syscalls=[
            allow("read", "write", "no_such_call"),
            {"names": ["mkdir"], "action": "SCMP_ACT_ERRNO", "errnoRet": 13},
            {"name": "kill", "action": "SCMP_ACT_KILL_PROCESS"},
        ],
    )
    assert execute(program, 0) == execute(program, 1) == ALLOW
    assert execute(program, 2) == 0x50000 | 38
    assert execute(program, 83) == 0x50000 | 13
    assert execute(program, 62) == KILL
    assert execute(program, 0, I386) == KILL
    assert execute(program, 0x40000000) == ENOSYS


def test_profile_rules_depend_on_capabilities_kernel_and_architecture() -> None:
    rules = [
        allow("mount", includes={"caps": ["CAP_SYS_ADMIN"]}),
        allow("reboot", includes={"caps": ["CAP_SYS_BOOT"]}),
        allow("chroot", excludes={"caps": ["CAP_SYS_ADMIN"]}),
        allow("ptrace", includes={"minKernel": "4.8"}),
        allow("bpf", includes={"minKernel": "9.0"}),
        allow("arch_prctl", includes={"arches": ["amd64", "x32"]}),
        allow("setns", includes={"arches": ["arm64"]}),
    ]
    program = compile_profile(syscalls=rules)
    passed = {n for n in (165, 169, 161, 101, 321, 158, 308) if execute(program, n) == ALLOW}
    assert passed == {165, 101, 158}


def test_a_profile_uses_the_call_numbers_of_each_architecture() -> None:
    mapped = [{"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"]}]
    program = compile_profile(archMap=mapped, syscalls=[allow("read")])
    assert execute(program, 0) == ALLOW
    assert execute(program, 3, I386) == ALLOW  # read has another number on this architecture
    assert execute(program, 0, I386) == EPERM


_VALUES = st.sampled_from([0, 1, 5, 6, 0xFFFFFFFF, 1 << 32, (1 << 32) + 5, (1 << 64) - 1])
_OPERATORS = {
    "EQ": lambda a, v, w: a == v,
    "NE": lambda a, v, w: a != v,
    "LT": lambda a, v, w: a < v,
    "LE": lambda a, v, w: a <= v,
    "GT": lambda a, v, w: a > v,
    "GE": lambda a, v, w: a >= v,
    "MASKED_EQ": lambda a, v, w: a & v == w & v,
}
_TESTS = st.lists(
    st.tuples(st.integers(0, 2), st.sampled_from(sorted(_OPERATORS)), _VALUES, _VALUES),
    min_size=1,
    max_size=3,
    unique_by=lambda test: test[0],
)


@given(st.lists(_TESTS, min_size=1, max_size=3), st.tuples(_VALUES, _VALUES, _VALUES))
def test_profile_rules_compare_arguments(
    rules: list[list[tuple[int, str, int, int]]], held: tuple[int, ...]
) -> None:
    """All conditions of a seccomp rule must be true. The first matching rule decides."""
    program = compile_profile(
        syscalls=[
            {
                "names": ["ioctl"],
                "action": "SCMP_ACT_ERRNO",
                "errnoRet": place + 100,
                "args": [
                    {"index": i, "op": f"SCMP_CMP_{op}", "value": v, "valueTwo": w}
                    for i, op, v, w in tests
                ],
            }
            for place, tests in enumerate(rules)
        ]
        + [allow("ioctl")]
    )
    holds = [all(_OPERATORS[op](held[i], v, w) for i, op, v, w in tests) for tests in rules]
    expected = 0x50000 | (100 + holds.index(True)) if any(holds) else ALLOW
    assert execute(program, 16, X86_64, *held) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "not JSON"),
        ("[]", "not a JSON object"),
        ('{"defaultAction": "X"}', "defaultAction = 'X'"),
        ('{"defaultAction": "SCMP_ACT_NOTIFY"}', "SCMP_ACT_NOTIFY"),
        ('{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [1]}', "not an object"),
        ('{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": 5}', "syscalls is not a list"),
        ('{"defaultAction": "SCMP_ACT_ALLOW", "listenerPath": "/x"}', "listenerPath"),
        ('{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["read"], "action":'
         ' "SCMP_ACT_KILL", "args": [{"index": 9, "op": "SCMP_CMP_EQ"}]}]}', "index 9"),
        ('{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": 5,'
         ' "action": "SCMP_ACT_KILL"}]}', "wrong type or form"),
        ('{"defaultAction": "SCMP_ACT_ALLOW", "archMap": [5]}', "wrong type or form"),
        ('{"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": "x"}', "wrong type or form"),
        ("[" * 100_000, "not JSON"),
    ],
)  # fmt: skip
def test_an_invalid_profile_is_refused_with_a_reason(text: str, message: str) -> None:
    with pytest.raises(seccomp_profile.ProfileError, match=message):
        seccomp_profile.to_oci_profile(text, NONE, (6, 1), "x86_64")


def test_a_large_profile_is_compiled_correctly() -> None:
    """Every second call has its own conditions, so the filter needs long jumps."""
    table = seccomp_profile.syscall_numbers("x86_64")
    tests = [{"index": 0, "op": "SCMP_CMP_EQ", "value": 7}]
    program = compile_profile(
        syscalls=[allow(name, args=tests) for name, number in table.items() if number % 2]
    )
    for number in (0, 1, 100, 101, 333, 334, 461, 462):
        expected = ALLOW if number % 2 and number in table.values() else EPERM
        assert execute(program, number, X86_64, 7) == expected
        assert execute(program, number, X86_64, 8) == EPERM


def test_default_and_custom_profiles_use_the_same_call_numbers() -> None:
    """The two kinds of profiles have separate tables."""
    for machine, architectures in default._MACHINES.items():
        names = seccomp_profile.compatible_architectures(machine)
        for architecture, name in zip(architectures, names, strict=True):
            table = seccomp_profile.syscall_numbers(name)
            assert architecture.numbers.items() <= table.items()


def test_a_rule_for_several_capabilities_needs_all_of_them() -> None:
    """As in Docker. An `errnoRet` of 0 is kept."""
    rule = {"names": ["mount"], "action": "SCMP_ACT_ERRNO", "errnoRet": 0, "args": None}
    rule["includes"] = {"caps": ["CAP_SYS_ADMIN", "CAP_NET_ADMIN"]}
    text = json.dumps({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]})
    one, both = (
        seccomp_profile.to_oci_profile(text, frozenset(held), (6, 1), "x86_64")["syscalls"]
        for held in (["CAP_NET_ADMIN"], ["CAP_NET_ADMIN", "CAP_SYS_ADMIN"])
    )
    assert one == []
    assert both == [{"names": ["mount"], "action": "SCMP_ACT_ERRNO", "errnoRet": 0}]


def test_calls_that_are_newer_than_a_profile_get_enosys() -> None:
    """As in runc. Only after this error does glibc use clone instead of clone3."""
    rules, calls = [allow("clone", "statx")], seccomp_profile.syscall_numbers("x86_64")
    program = compile_profile(syscalls=rules)
    assert execute(program, calls["clone3"]) == execute(program, 5000) == ENOSYS
    assert execute(program, calls["mount"]) == EPERM
    assert execute(program, calls["statx"]) == ALLOW
    program = compile_profile(defaultAction="SCMP_ACT_ALLOW", syscalls=rules)
    assert execute(program, calls["clone3"]) == ALLOW


@pytest.mark.parametrize("release", ["6.9.0-1-amd64", "6.9-amd64", "6.9-rc3", "6.9+bpo-arm64"])
def test_digits_of_a_suffix_are_no_part_of_the_kernel_version(
    release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "a", release, "", "")))
    assert default.kernel_version() == (6, 9)
