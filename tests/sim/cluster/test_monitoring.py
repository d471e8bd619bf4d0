"""Follows the remedies of `shoal why`, and receives an alert."""

import asyncio
import re

from aiohttp import web

from tests.sim.cluster.steps import (
    change_program,
    deploy,
    deploy_role,
    json_rows,
    output_of,
    placing_on,
)
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.network import INTERNET
from tests.support.cluster.queries import only_process, runs_on


async def remedies(cluster, name=""):
    return [problem["Remedy"] for problem in await json_rows(cluster, f"why {name}")]


async def advised(cluster, name, verb):
    """Return the first command with `verb` in the remedies for `name`."""
    texts = "; ".join(await remedies(cluster, name))
    command = re.search(rf"shoal ({verb} [^;]+)", texts)
    assert command, texts
    return command[1]


async def test_the_files_of_a_drained_node_move():
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await cluster.shoal("service create --name db --mount source=rows,target=/data db:1")
        only_process(cluster, "db").write("/data/row", "kept")
        await cluster.shoal("node update --availability drain w1")
        assert await cluster.settle()
        move = await advised(cluster, "db", "volume move")
        await cluster.shoal(move.replace("NODE", "m1"))
        assert runs_on(cluster, "db") == ["m1"]
        assert only_process(cluster, "db").read("/data/row") == "kept"
        assert await remedies(cluster, "db") == []


async def test_a_manager_that_is_gone_for_good_is_demoted_and_removed():
    async with simulated_cluster(managers=3) as cluster:
        cluster["m2"].power_off()
        await asyncio.sleep(30)
        removal = await advised(cluster, "m2", "node rm")
        await cluster.shoal(await advised(cluster, "m2", "node demote"))
        await cluster.shoal(removal)
        assert "m2" not in str(await remedies(cluster))


async def test_a_lasting_error_is_posted_and_the_url_stays_secret(caplog):
    messages = []
    outputs = []

    async def receive(request):
        messages.append((await request.json())["message"])
        return web.Response(status=204)

    async def on_follower(line, code=0):
        outputs.append(await output_of(cluster, line, on="m2", code=code))
        return outputs[-1]

    caplog.set_level("INFO")
    async with simulated_cluster(managers=2) as cluster:
        await on_follower("alert add --name chat http://chat.test:8099/hunter2")
        refusal = await on_follower("alert test", code=1)
        assert "alert chat cannot be delivered: cannot connect: Connection refused" in refusal
        assert "warning chat: the alert cannot be delivered" in await on_follower("why --check")
        await on_follower("service create -d --name db --constraint node.hostname==m9 db:1")

        receiver = web.Server(receive, access_log=None)
        cluster.network.listen(INTERNET, 8099).serve(lambda _: receiver())
        await on_follower("alert test chat")
        await cluster.until(lambda: len(messages) == 2, 150)
        assert messages[0] == "Shoal on m1\nThis is a test of the alert chat."
        assert messages[1].startswith("Shoal on m1\nerror db: ")
        assert "chat" not in await on_follower("why --check", code=1)

        await on_follower("alert ls --format json")
        await on_follower("alert rm chat")
        records = await json_rows(cluster, "audit")
        actions = {record["Action"] for record in records if record["Kind"] == "alert"}
        assert actions == {"create", "test", "remove"}
        log = [vars(record) for record in caplog.records]
        assert "hunter2" not in f"{outputs} {records} {log}"


async def test_the_rollback_of_a_bad_variable_works_for_the_owner_of_a_preview():
    def crash_with_bad_font(process):
        if process.env["FONT"] == "bad":
            change_program(process, exits_after_s=30, exit_code=1)

    async with simulated_cluster() as cluster:
        owner = deploy_role("pr-*")
        cluster.on_start = crash_with_bad_font
        worker = {"image": "worker", "environment": {"FONT": "${FONT:-sans}"}}
        await deploy(cluster, "pr-0", {"worker": worker}, caller=owner)
        await cluster.shoal("stack env set pr-0 FONT=bad", caller=owner)
        await asyncio.sleep(120)
        problems = await json_rows(cluster, "why pr-0", caller=owner)
        assert "shoal stack rollback pr-0" in str(problems)
        await cluster.shoal("stack rollback pr-0", caller=owner)
        assert only_process(cluster, "pr-0_worker").env["FONT"] == "sans"
        await cluster.shoal("stack deploy pr-0", caller=owner)
        assert only_process(cluster, "pr-0_worker").env["FONT"] == "sans"
