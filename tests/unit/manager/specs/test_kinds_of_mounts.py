"""Records what each rule about a service's data says for each kind of mount.

The rules differ on purpose, and a changed answer can move data or stop an update. All cells are
those of release 0.8.0, except the ones with a star.
"""

import pytest
from msgspec.structs import replace

from common.model.extension_labels import ROUTE
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.service import AnonymousVolume
from common.model.task import ContainerSpec
from manager.orchestrator import node_reconnect, rebalance, reconcile_state
from manager.specs import defaults, local_volumes, update_order
from tests.support import build

# Since 0.9.0, an update that stops first because of its data waits for a lost node's grace.
TABLE = """
kind            mounts writable local volumes record stateful database default first grace
none            no     no       no    no      no     no       no       yes     yes   no
tmpfs           yes    no       no    no      no     no       no       yes     yes   no
named           yes    yes      yes   yes     yes    no       no       no      no    yes*
named-read-only yes    no       yes   yes     yes    no       no       yes     yes   no
named-logs      yes    yes      yes   yes     yes    no       no       no      no    no
named-by-slot   yes    yes      yes   yes     yes    no       no       no      no    yes*
named-by-node   yes    yes      yes   yes     no     no       no       no      no    yes*
named-by-task   yes    yes      yes   yes     no     no       no       no      no    yes*
named-nfs       yes    yes      yes   yes     no     no       no       no      no    yes*
cluster         yes    yes      no    no      no     no       no       no      no    yes*
cluster-group   yes    yes      no    yes     no     no       no       no      no    yes*
bind            yes    yes      yes   yes     yes    no       no       no      no    yes*
bind-read-only  yes    no       no    yes     no     no       no       yes     yes   no
bind-system     yes    yes      yes   yes     no     no       no       no      no    no
bind-socket     yes    yes      yes   yes     no     no       no       no      no    no
anonymous       yes    no       no    yes     no     no       no       no      no    no
kept-unwritten  yes    yes      yes   no      yes    no       no       yes     yes   no
kept-written    yes    yes      yes   yes     yes    no       no       yes     no    yes*
postgres-named  yes    yes      yes   yes     yes    yes      yes      no      no    yes*
postgres-kept   yes    yes      yes   yes     yes    yes      yes      yes     no    yes*
redis-unwritten yes    yes      yes   no      yes    yes      no       yes     yes   no
redis-written   yes    yes      yes   yes     yes    yes      yes      yes     no    no
redis-saves     yes    yes      yes   yes     yes    yes      yes      yes     no    yes*
"""
NFS = VolumeOptions(driver_config=DriverConfig(name="local", options={"type": "nfs"}))


def volume(source="data", target="/data", **more):
    return Mount(type="volume", source=source, target=target, **more)


def bind(source, **more):
    return Mount(type="bind", source=source, target=source, **more)


def service(*mounts, image="web:1", args=(), kept="", is_unwritten=False):
    """Return a routed replica. Its image has a VOLUME at the path `kept`."""
    container = ContainerSpec(image=image, args=args, mounts=mounts)
    made = build.service(labels={ROUTE: "a.example.com:80"}, container_spec=container)
    anonymous = AnonymousVolume(
        target=kept, name="web-data", slot=1, is_mounted=True, is_unwritten=is_unwritten
    )
    return replace(made, anonymous_volumes=(anonymous,) if kept else ())


POSTGRES = "/var/lib/postgresql/data"
SAVES = ("--appendonly", "yes")
KINDS = {
    "none": service(),
    "tmpfs": service(Mount(type="tmpfs", target="/data")),
    "named": service(volume()),
    "named-read-only": service(volume(read_only=True)),
    "named-logs": service(volume(target="/var/log/app")),
    "named-by-slot": service(volume("data-{{.Task.Slot}}")),
    "named-by-node": service(volume("data-{{.Node.Hostname}}")),
    "named-by-task": service(volume("data-{{.Task.ID}}")),
    "named-nfs": service(volume(volume_options=NFS)),
    "cluster": service(Mount(type="cluster", source="data", target="/data")),
    "cluster-group": service(Mount(type="cluster", source="group:data", target="/data")),
    "bind": service(bind("/srv/data")),
    "bind-read-only": service(bind("/srv/data", read_only=True)),
    "bind-system": service(bind("/etc/localtime")),
    "bind-socket": service(bind("/srv/app.sock")),
    "anonymous": service(volume("")),
    "kept-unwritten": service(kept="/data", is_unwritten=True),
    "kept-written": service(kept="/data"),
    "postgres-named": service(volume(target=POSTGRES), image="postgres:17"),
    "postgres-kept": service(image="postgres:17", kept=POSTGRES),
    "redis-unwritten": service(image="redis:7", kept="/data", is_unwritten=True),
    "redis-written": service(image="redis:7", kept="/data"),
    "redis-saves": service(image="redis:7", args=SAVES, kept="/data"),
}


def task(of):
    return build.task(of, spec=local_volumes.effective_template(of))


RULES = {
    "mounts": lambda one: node_reconnect._has_mounts(task(one)),
    "writable": lambda one: reconcile_state.has_writable_mount(task(one).spec),
    "local": lambda one: local_volumes.has_local_data(task(one).spec),
    "volumes": rebalance.has_volumes,
    "record": local_volumes.volume_record_names,
    "stateful": local_volumes.is_stateful,
    "database": update_order.database_volume,
    "default": lambda one: defaults.starts_first_by_default(one.spec),
    "first": update_order.is_start_first,
    "grace": update_order.waits_for_loss_grace,
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_rules_answer_as_recorded(kind):
    head, *lines = (line.replace("*", "").split() for line in TABLE.strip().splitlines())
    [row] = (dict(zip(head, line, strict=True)) for line in lines if line[0] == kind)
    answers = {name: "yes" if rule(KINDS[kind]) else "no" for name, rule in RULES.items()}
    assert {"kind": kind, **answers} == row
