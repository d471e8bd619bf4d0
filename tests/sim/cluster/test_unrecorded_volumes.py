"""Before 0.8.0, an image's `VOLUME` kept the files of its first image, and no record of them."""

import shutil

import pytest

from tests.sim.cluster.steps import deploy
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from worker.volumes.project_files.project_file_record import FILE_NAME


@pytest.mark.parametrize(
    ("edit", "page"), [("", "release 3"), ("edited by hand", "edited by hand")]
)
async def test_files_of_an_image_that_no_container_has_any_more_are_not_data(tmp_path, edit, page):
    async with simulated_cluster(workers=1) as cluster:

        async def release(tag):
            cluster.registry.push(
                f"app:{tag}", volumes=("/www",), files={"/www/page": f"release {tag}"}
            )
            on_worker = {"placement": {"constraints": ["node.hostname==w1"]}}
            await deploy(cluster, "s", {"app": {"image": f"app:{tag}", "deploy": on_worker}})
            return only_process(cluster, "s_app")

        await cluster.shoal("swarm update --task-history-limit 1")
        first = await release(1)
        shutil.copy2(first.path("/www/page"), tmp_path / "page")
        file = (await release(2)).path("/www/page")
        await cluster["w1"].stop_daemon()
        shutil.copy2(tmp_path / "page", file)
        if edit:
            file.write_text(edit)
        file.parent.with_name(FILE_NAME).unlink()
        await cluster["w1"].start()
        assert (await release(3)).read("/www/page") == page
