"""Tests that the shop of `make vms` waits longer only on slow machines."""

import pytest

from lab.vm.vm_image import PROJECT
from lab.vms import patient_shop


def test_on_real_machines_the_app_is_the_example(tmp_path, monkeypatch):
    monkeypatch.delenv("SHOAL_LAB_PATIENCE", raising=False)
    patient_shop.copy_to(tmp_path)
    example = PROJECT / "examples/shop/app/storage.py"
    assert (tmp_path / "app/storage.py").read_text() == example.read_text()


@pytest.mark.parametrize(
    ("factor", "timeout", "lookup", "grace"),
    [("1", 10, "timeout:5", "10s"), ("15", 150, "timeout:75", "150s")],
)
def test_the_deadlines_of_the_app_follow_the_lab(
    tmp_path, monkeypatch, factor, timeout, lookup, grace
):
    monkeypatch.setenv("SHOAL_LAB_PATIENCE", factor)
    patient_shop.copy_to(tmp_path)
    assert f"TIMEOUT_S = {timeout}" in (tmp_path / "app/storage.py").read_text().splitlines()
    app = patient_shop.overrides()["app"]
    assert (app["dns_opt"], app["stop_grace_period"]) == ([lookup], grace)
