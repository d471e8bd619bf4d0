"""Tests the data that a shim passes to its new code, perhaps of a later release."""

import json

import pytest

from tests.support.formats.shim_state import CONTAINER, ENDED, STATE
from worker.runtime.shim import handover


def test_the_shims_state_survives_encoding() -> None:
    assert handover.decode(handover.encode(STATE)) == STATE


def test_all_descriptors_of_the_shims_state_are_listed() -> None:
    assert handover.inherited_fds(STATE) == [3, 4, *range(10, 18)]


def test_unknown_and_missing_optional_fields_are_accepted() -> None:
    fields = json.loads(handover.encode(STATE))
    fields["containers"][0]["stdio"]["later"] = fields["later"] = 1
    del fields["containers"][0]["oom"], fields["subreaper"]
    found = handover.decode(json.dumps(fields).encode())
    assert found == STATE._replace(subreaper=False, containers=(CONTAINER._replace(oom=()), ENDED))


def test_a_shim_state_of_a_later_version_is_refused() -> None:
    fields = json.loads(handover.encode(STATE)) | {"version": handover.VERSION + 1}
    with pytest.raises(handover.UnknownVersion, match="has version 2, and this release knows 1"):
        handover.decode(json.dumps(fields).encode())


def test_the_error_names_a_missing_required_field() -> None:
    fields = json.loads(handover.encode(STATE))
    del fields["containers"][0]["record"]
    with pytest.raises(ValueError, match="record"):
        handover.decode(json.dumps(fields).encode())
    with pytest.raises(ValueError, match="version"):
        handover.decode(b"{}")
