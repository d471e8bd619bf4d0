"""Tests which settings of OCI bundles are refused, because they would change the machine."""

from typing import Any

import pytest

from worker.runtime.oci import bundle
from worker.runtime.oci_plan import PlanError


def convert(without: str, **changes: Any) -> dict[str, Any]:
    config = bundle.example_config()
    linux = config["linux"]
    linux["namespaces"] = [entry for entry in linux["namespaces"] if entry["type"] != without]
    linux["sysctl"] = changes.pop("sysctl", {})
    return bundle.convert_config(config | changes, "/b", "c", "")


@pytest.mark.parametrize(
    ("without", "changes", "text"),
    [
        ("uts", {}, "hostname would change the whole machine"),
        ("uts", {"hostname": "", "domainname": "d"}, "domainname would change"),
        ("", {"sysctl": {"vm.swappiness": "1"}}, "vm.swappiness would change"),
        ("", {"sysctl": {"vm/swappiness": "1"}}, "vm/swappiness would change"),
        ("network", {"sysctl": {"net.ipv4.ip_forward": "1"}}, "no namespace of the type network"),
        ("ipc", {"sysctl": {"kernel.shmmax": "1"}}, "no namespace of the type ipc"),
    ],
)
def test_settings_that_would_change_the_machine_are_refused(
    without: str, changes: dict[str, Any], text: str
) -> None:
    with pytest.raises(PlanError, match=text):
        convert(without, **changes)


def test_settings_of_the_containers_own_namespaces_are_accepted() -> None:
    sysctls = {"net.ipv4.ip_forward": "1", "kernel.shmmax": "1", "fs/mqueue/msg_max": "9"}
    assert convert("", sysctl=sysctls, domainname="d")["linux"]["sysctl"] == sysctls
    assert convert("uts", hostname="")["hostname"] == ""


@pytest.mark.parametrize("kind", [{"type": "bind"}, {"options": ["rbind"]}])
def test_the_source_of_a_bind_is_relative_to_the_bundle(kind: dict[str, Any]) -> None:
    config = convert("", mounts=[{"destination": "/data", "source": "data"} | kind])
    assert config["mounts"][0]["source"] == "/b/data"
