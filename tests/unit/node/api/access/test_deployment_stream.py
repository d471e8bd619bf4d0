"""Tests the stream with the progress of a deployment."""

import json

from msgspec.structs import replace

from common.model.deployment import FAILED, Deployment

PATH = "/shoal/stacks/shop/deployments/1?follow=1"


async def test_the_stream_has_each_change_and_ends_with_the_outcome(api):
    def fail(tx):
        [deployment] = tx.find(Deployment, stack="shop")
        tx.put(replace(deployment, state=FAILED, error="it broke"))

    async with api.request("view", "GET", PATH) as answer:
        assert json.loads(await answer.content.readline())["State"] == "running"
        await api.store.update(fail)
        last = json.loads((await answer.text()).splitlines()[-1])
    assert (last["State"], last["Error"], "Warnings" in last) == ("failed", "it broke", True)


async def test_the_stream_ends_when_the_stack_is_removed(api):
    async with api.request("deploy", "GET", PATH) as answer:
        await answer.content.readline()
        await api.admin("DELETE", "/shoal/stacks/shop")
        assert all(json.loads(line)["Number"] == 1 for line in (await answer.text()).splitlines())
    assert (await api.call("deploy", "GET", PATH))[0] == 404


async def test_a_role_cannot_follow_another_stack(api):
    assert (await api.call("deploy", "GET", PATH.replace("shop", "rival")))[0] == 404
