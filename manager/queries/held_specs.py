"""Reads the specs that a running deployment writes only after its one-time services."""

import zlib

import msgspec

from common.model.base import Model
from common.model.deployment import RUNNING, Deployment
from common.model.service import ServiceSpec
from manager.store.view import View


class _Stack(Model, frozen=True):
    services: tuple[ServiceSpec, ...] = ()


class _Contents(Model, frozen=True):
    """A part of `DeploymentContents`, whose package depends on this one."""

    stack: _Stack


def held_specs(view: View, stack: str) -> list[ServiceSpec]:
    for deployment in view.find(Deployment, stack=stack):
        held = {step.name for step in deployment.steps if step.is_pending}
        if held and deployment.state == RUNNING:
            contents = msgspec.msgpack.decode(zlib.decompress(deployment.packed), type=_Contents)
            return [spec for spec in contents.stack.services if spec.name in held]
    return []
