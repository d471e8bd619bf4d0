"""Tests `GET /distribution/{name}/json`, which describes an image in a registry."""

import json
from types import SimpleNamespace
from typing import Any, cast

from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.config import DaemonConfig
from node.api.images.registries import RegistryRoutes, registry_config_json
from worker.images.registry.digest_resolver import ResolvedImage


async def test_the_descriptor_of_an_image_has_field_names_in_oci_spelling() -> None:
    """Docker's own client ignores the case of names; Ansible's docker_swarm_service does not."""

    async def resolve(name: str, auth: object) -> ResolvedImage:
        return ResolvedImage(digest="sha256:1", media_type="index", size=3, platforms=[])

    daemon = SimpleNamespace(images=SimpleNamespace(resolve=resolve))
    request = make_mocked_request("GET", "/distribution/web/json", match_info={"name": "web"})
    answer = await RegistryRoutes(cast(Any, daemon)).inspect_distribution(request)
    assert isinstance(answer, web.Response)
    assert json.loads(answer.body) == {  # type: ignore[arg-type]
        "Descriptor": {"mediaType": "index", "digest": "sha256:1", "size": 3},
        "Platforms": [],
    }


def test_info_hides_the_login_of_a_mirror() -> None:
    config = DaemonConfig(registry_mirrors={"docker.io": ("https://user:secret@mirror.test",)})
    assert registry_config_json(config)["Mirrors"] == ["https://xxxxx@mirror.test/"]
