"""Requests the values of secrets from secret plugins, with the same messages as SwarmKit."""

from typing import Any

import msgspec

from common.docker.docker_plugins import SECRET_PROVIDER, DockerPlugins
from common.model.service import Service
from common.protocol.timeouts import ANSWER_S
from manager.dispatcher.assignments.driver_secrets import SecretRequest
from manager.dispatcher.assignments.secret_fetcher import FetchSecret, SecretValue
from manager.store.store import Store

# SwarmKit's numbers for modes and protocols. Other values, such as "vip" and "tcp", have number 0,
# which is left out.
_NUMBERS = {"dnsrr": 1, "udp": 1, "sctp": 2, "host": 1}


class _Response(msgspec.Struct, frozen=True, rename="pascal"):
    value: bytes | None = None  # the secret's data, decoded from base64
    do_not_reuse: bool | None = None


def plugin_secret_fetcher(plugins: DockerPlugins, store: Store) -> FetchSecret:
    """Return a function that requests secrets from the plugins on this machine."""

    async def ask(want: SecretRequest) -> SecretValue:
        driver = want.secret.spec.driver_name
        asked = build_plugin_request(want, store.view().get(Service, want.task.service_id))
        method = "SecretProvider.GetSecret"
        # The caller tries again, so a missing plugin is not waited for here.
        answer = await plugins.call(
            driver, SECRET_PROVIDER, method, asked, _Response, ANSWER_S, wait=False
        )
        return SecretValue(answer.value or b"", bool(answer.do_not_reuse))

    return ask


def build_plugin_request(want: SecretRequest, service: Service | None) -> dict[str, Any]:
    """Return the message with which a plugin is asked for a secret of a task.

    As in SwarmKit's messages, empty fields are left out.
    """
    secret, task = want.secret.spec, want.task
    container = task.spec.container_spec
    told = {
        "SecretName": secret.name,
        "SecretLabels": secret.labels,
        "ServiceHostname": container.hostname if container is not None else "",
        "ServiceID": task.service_id,
        "ServiceName": task.service_annotations.name,
        "ServiceLabels": task.service_annotations.labels,
        "TaskID": task.id,
        "TaskName": task.name,
        "TaskImage": container.image if container is not None else "",
        "NodeID": task.node_id,
        "ServiceEndpointSpec": _endpoint(service) if service is not None else None,
    }
    return _filled(told)


def _filled(told: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in told.items() if value}


def _endpoint(service: Service) -> dict[str, Any]:
    """Return the ports and the mode of a service for the message to a plugin.

    Empty fields are left out.
    """
    ports = [
        {
            "Name": port.name,
            "Protocol": _NUMBERS.get(port.protocol),
            "TargetPort": port.target_port,
            "PublishedPort": port.published_port,
            "PublishMode": _NUMBERS.get(port.publish_mode),
        }
        for port in service.endpoint.ports
    ]
    told = {
        "Mode": _NUMBERS.get(service.endpoint.spec.mode),
        "Ports": [_filled(port) for port in ports],
    }
    return _filled(told)
