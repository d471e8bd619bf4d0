"""Tests the maps of the eBPF load balancer without a kernel."""

import random
import struct
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.fakes.fake_kernel import FakeKernel
from worker.network.loadbalancer import ebpf_balancer
from worker.network.loadbalancer.ebpf_balancer import BalancerMaps, DesiredMapContents, EbpfBalancer
from worker.network.loadbalancer.nft_maps import BackendGroups, address_key

VIPS = (address_key("10.0.1.2"), address_key("fd00:1::2"))
backends = st.integers(1, 9).map(lambda number: struct.pack("!I", number))
changes = st.tuples(st.sampled_from(VIPS), st.none() | st.sets(backends, max_size=6))


@given(st.lists(changes, max_size=12))
def test_after_any_changes_the_ebpf_maps_match_the_backend_groups(
    series: list[tuple[bytes, set[bytes] | None]],
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        FakeKernel(random.Random(0)).install(patch)
        groups = BackendGroups()
        state = DesiredMapContents({4097: groups}, [(7, 4097)])
        maps = BalancerMaps(state)
        for vip, wanted in series:
            maps.update_backends(4097, groups.set_backends(vip, wanted))
            assert (
                maps.actual_state() == state.desired_state() == BalancerMaps(state).actual_state()
            )


def test_full_ebpf_maps_are_replaced_by_larger_maps(kernel: FakeKernel) -> None:
    groups = BackendGroups()
    sockets = EbpfBalancer(lambda: DesiredMapContents({4097: groups}, []))
    sockets.load_programs()
    for number in range(5000):
        sockets.update_backends(4097, groups.set_backends(struct.pack("!I", number), [VIPS[0]]))
    assert sockets.is_enabled
    assert sockets.find_drift(DesiredMapContents({4097: groups}, [])) == []


def test_the_ebpf_load_balancer_is_off_after_a_refused_change(kernel: FakeKernel) -> None:
    groups = BackendGroups()
    sockets = EbpfBalancer(lambda: DesiredMapContents({4097: groups}, []))
    sockets.load_programs()
    kernel.trouble = 1
    sockets.update_backends(4097, groups.set_backends(VIPS[0], [VIPS[0]]))
    assert not sockets.is_enabled
    kernel.trouble = 0
    sockets.load_programs()
    assert sockets.is_enabled


def test_the_ebpf_load_balancer_works_beside_a_mount_whose_path_is_not_utf8(
    kernel: FakeKernel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_bytes(
        b"30 1 8:1 / /mnt/caf\xe9\r\x0b rw shared:1 - ext4 /dev/sda1 rw\n"
        b"31 1 0:26 / %s rw shared:2 - cgroup2 cgroup2 rw\n" % bytes(tmp_path)
    )
    monkeypatch.setattr(ebpf_balancer, "_MOUNTS", mounts)
    sockets = EbpfBalancer(lambda: DesiredMapContents({}, []))
    sockets.load_programs()
    assert sockets.is_enabled
    sockets.close()
