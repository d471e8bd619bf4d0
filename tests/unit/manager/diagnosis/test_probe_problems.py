"""Tests what `shoal node add` learns from probes that nodes send at the same time."""

import pytest

from common.protocol.overlay_probes import PathReport
from manager.diagnosis.connectivity_problems import problems_from_probes
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

NODES = [build.node(f"m{index}", index=index, addr=f"192.0.2.{index}") for index in (1, 2)]


async def problem_of(*, largest, heard_by):
    reports = {
        name: PathReport(
            number=1,
            began=0,
            ended=0,
            lost={peer: largest},
            heard=(peer,) if name in heard_by else (),
        )
        for name, peer in (("m1", 2), ("m2", 1))
    }
    store = memory_store()
    [problem] = problems_from_probes(store.view(), NODES, reports)
    await store.close()
    return problem


@pytest.mark.parametrize(
    ("heard_by", "way"),
    [
        (["m1"], "from m1 (192.0.2.1) to m2 (192.0.2.2)"),
        (["m2"], "from m2 (192.0.2.2) to m1 (192.0.2.1)"),
        ([], "between m1 (192.0.2.1) and m2 (192.0.2.2)"),
    ],
    ids=["there", "back", "both"],
)
async def test_a_closed_port_is_named_with_its_direction(heard_by, way):
    problem = await problem_of(largest=0, heard_by=heard_by)
    assert problem.reasons == (f"no packet passes {way}",)


async def test_small_packets_are_not_enough():
    problem = await problem_of(largest=1420, heard_by=["m1", "m2"])
    assert problem.reasons[0].startswith("1420 bytes pass between m1")
    assert "add mtu = 1420" in str(problem.remedy)
