"""Tests which servers of one database may share a volume."""

import pytest
from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.service import Service
from common.model.task import ContainerSpec
from manager.volume_rules.consumers import are_duplicate_services
from tests.support import build


def server(name: str, image: str, target: str, *env: str, private: str = "") -> Service:
    mounts = [Mount(type="volume", source="shared", target=target)]
    if private:
        mounts.append(Mount(type="volume", source=name, target=private))
    container = ContainerSpec(image=image, mounts=tuple(mounts), env=(f"NAME={name}", *env))
    return build.service(name, task=replace(build.task_spec(), container_spec=container))


@pytest.mark.parametrize(
    ("image", "target", "env", "waits"),
    [
        ("confluentinc/cp-kafka:7", "/etc/kafka/secrets", "A=1", False),
        ("confluentinc/cp-kafka:7", "/var/lib/kafka/data", "A=1", True),
        ("confluentinc/cp-kafka:7", "/logs", "A=1", True),
        ("confluentinc/cp-kafka:7", "/etc/kafka/data", "A=1", True),
        ("elasticsearch:8", "/usr/share/elasticsearch/config/certs", "A=1", False),
        ("minio/minio", "/certs", "A=1", False),
        ("redis:7", "/var/run/redis", "A=1", False),
        ("linuxserver/mariadb", "/config", "A=1", True),
        ("postgres:17", "/etc/pg", "PGDATA=/etc/pg", True),
    ],
)
def test_servers_share_their_settings_but_not_their_data(
    image: str, target: str, env: str, waits: bool
) -> None:
    first = server("first", image, target, env)
    second = server("second", image, target, env)
    assert are_duplicate_services("shared", first, second) is waits


@pytest.mark.parametrize(
    ("shared", "first_private", "second_private", "waits"),
    [
        ("/plugins", "/var/lib/kafka", "/var/lib/kafka", False),
        ("/plugins", "/tmp/kraft-logs", "/tmp/kraft-logs", False),
        ("/plugins", "/var/lib/kafka/data", "", False),
        ("/store", "/var/log/kafka", "/var/log/kafka", True),
        ("/var/lib/kafka", "/plugins", "/plugins", True),
    ],
)
def test_servers_with_volumes_of_their_own_may_share_another(
    shared: str, first_private: str, second_private: str, waits: bool
) -> None:
    first = server("first", "apache/kafka:4", shared, private=first_private)
    second = server("second", "apache/kafka:4", shared, private=second_private)
    assert are_duplicate_services("shared", first, second) is waits
    assert are_duplicate_services("shared", second, first) is waits
