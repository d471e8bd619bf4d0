"""Keeps `examples/postgres-ha` loading in the project that `bench.faults` plays."""

import subprocess
from pathlib import Path

import pytest

from bench.faults import postgres_ha
from common.compose import project, stack_spec


def test_included_example_takes_the_projects_login_and_has_two_groups(tmp_path: Path) -> None:
    postgres_ha.write_project(tmp_path)
    options = project.LoadOptions(directory=tmp_path, name="shop")
    loaded = project.load_project(options, {}, Path.read_bytes)
    stack = stack_spec.convert_stack(loaded, "shop", ())
    services = {service["Name"]: service for service in stack["Services"]}

    groups = {
        name: spec.get("Labels", {}).get("shoal.replicated") for name, spec in services.items()
    }
    assert groups == {
        "shop_app": None,
        "shop_db": None,
        "shop_pg": "postgres",
        "shop_etcd1": "etcd",
        "shop_etcd2": "etcd",
        "shop_etcd3": "etcd",
    }
    member = services["shop_pg"]["TaskTemplate"]["ContainerSpec"]
    login = {"POSTGRES_USER=clerk", "POSTGRES_DB=shop", "POSTGRES_PASSWORD=it's a $ecret"}
    assert login <= set(member["Env"])
    assert [mount["Source"] for mount in member["Mounts"]] == ["shop_pg-{{.Task.Slot}}"]


def test_a_laptop_keeps_its_own_database_beside_the_file_for_the_cluster(tmp_path: Path) -> None:
    postgres_ha.write_project(tmp_path)
    include, _, app = (tmp_path / "compose.yaml").read_text().partition("\n")
    (tmp_path / "compose.yaml").write_text(app)
    (tmp_path / "compose.cluster.yaml").write_text(include)
    (tmp_path / "compose.override.yaml").write_text("services: {db: {image: 'postgres:17'}}")
    files = (tmp_path / "compose.yaml", tmp_path / "compose.cluster.yaml")
    options = project.LoadOptions(directory=tmp_path, name="shop", files=files)
    services = project.load_project(options, {}, Path.read_bytes).tree["services"]
    assert {"app", "pg"} <= services.keys()
    assert "image" not in services["db"]


@pytest.mark.parametrize(
    ("is_current", "is_async", "code"), [(True, True, 0), (True, False, 75), (False, True, 1)]
)
def test_a_backup_prefers_the_member_for_which_no_commit_waits(
    tmp_path: Path, is_current: bool, is_async: bool, code: int
) -> None:
    for name, succeeds in (("is-current", is_current), ("wget", is_async)):
        (tmp_path / name).write_text(f"#!/bin/sh\nexit {int(not succeeds)}\n")
        (tmp_path / name).chmod(0o755)
    script = postgres_ha.EXAMPLE / "image/bin/is-spare"
    ended = subprocess.run(["/bin/sh", script], env={"PATH": str(tmp_path)}, check=False)
    assert ended.returncode == code


def test_scripts_of_the_image_parse() -> None:
    scripts = list((postgres_ha.EXAMPLE / "image/bin").iterdir())
    assert scripts
    for script in scripts:
        subprocess.run(["sh", "-n", script], check=True)
