"""Tests which anonymous volumes are kept, and that their names leave no trace in a spec."""

import pytest

from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.task import ContainerSpec
from common.volumes.anonymous_volumes import given_names, lasting_paths, with_names, without_names

CODE = Mount(type="bind", source="/srv/app", target="/app")
NFS = VolumeOptions(driver_config=DriverConfig(options={"type": "nfs"}))


@pytest.mark.parametrize(
    ("mounts", "declared", "kept"),
    [
        ((), ("/data/", "store"), ["/data", "/store"]),
        ((), ("/tmp", "/var/log/app", "/app/node_modules", "/data/configdb"), []),
        ((Mount(source="v", target="/data"),), ("/data", "/data/inner"), ["/data/inner"]),
        ((Mount(source="v", target="/data"), Mount(target="/data/db")), (), ["/data/db"]),
        ((CODE, Mount(target="/app/vendor")), (), []),
        ((CODE, Mount(target="/app/db")), ("/app/db",), ["/app/db"]),
        ((Mount(type="tmpfs", target="/data"),), ("/data", "/data/inner"), []),
        ((Mount(target="/a", read_only=True), Mount(target="/b", volume_options=NFS)), ("/a",), []),
    ],
)
def test_paths_that_may_hold_data_get_their_names(mounts, declared, kept):
    written = ContainerSpec(mounts=mounts)
    assert lasting_paths(written, declared) == kept
    names = {path: f"volume-{number}" for number, path in enumerate(kept)}
    named = with_names(written, names)
    assert given_names(named) == names
    assert lasting_paths(named, declared) == kept
    assert with_names(named, names) == named
    assert without_names(named) == written


def test_a_mount_of_the_user_comes_before_a_kept_volume():
    written = ContainerSpec(mounts=(Mount(source="own", target="/data/"),))
    assert with_names(written, {"/data": "kept"}) == written
