"""A cluster of three nodes with the images of the scenarios, and questions about its service."""

import contextlib

from common.model.service import Service
from tests.support.cluster.cluster import simulated_cluster
from tests.support.scenarios import images as scenario_images

CREATE = "service create --name web --publish 8080:80"
UPDATE = "service update --detach"


@contextlib.asynccontextmanager
async def web_cluster():
    async with simulated_cluster(workers=2) as cluster:
        scenario_images.fill(cluster.registry, "")
        yield cluster


def images(cluster):
    return [process.image for process in cluster.running("web")]


def stored(cluster):
    return cluster.view().find(Service, name="web")[0]


def state(cluster):
    status = stored(cluster).update_status
    return status and status.state


def started_since(cluster, count):
    return {process.image for process in cluster.started[count:]}
