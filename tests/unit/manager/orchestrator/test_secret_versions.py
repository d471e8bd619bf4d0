"""Tests which version of a secret the rollback of a service gets."""

import pytest
from msgspec.structs import replace

from common.model.secret import Secret, SecretSpec
from common.model.service import Service
from common.model.task import ContainerSpec, SecretReference
from manager.orchestrator import secret_versions
from manager.store.change import PROVISIONAL
from manager.store.tables import Tables
from manager.store.view import Tx
from tests.support import build
from tests.unit.manager.orchestrator.decisions import NOW, in_state


@pytest.mark.parametrize(("is_spared", "version"), [(False, "new"), (True, "old")])
def test_a_spared_service_keeps_its_way_back_to_a_secret_that_it_has_dropped(is_spared, version):
    old, new = (Secret(id=id, spec=SecretSpec(name="key")) for id in ("old", "new"))
    container = ContainerSpec(secrets=(SecretReference(secret_id=old.id, secret_name="key"),))
    previous = build.service(container_spec=container).spec
    web = in_state(replace(build.service(), previous_spec=previous), "updating")
    tx = Tx(Tables(), 0, NOW, PROVISIONAL + 1)
    tx.put(web)
    spared = [web.id] if is_spared else []
    assert not secret_versions.rotate(tx, tx.put(old), new, NOW, lambda *_: (), spared)
    assert secret_versions.referenced_ids(tx.get(Service, web.id).previous_spec) == {version}
