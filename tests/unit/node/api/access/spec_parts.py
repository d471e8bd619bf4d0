"""Parts of the specs that callers with a role send."""

from common.model.service import Service

BIND = {"Mounts": [{"Type": "bind", "Source": "/", "Target": "/host"}]}
AS_BIND = {"Name": "local", "Options": {"type": "none", "o": "bind", "device": "/"}}
JOB = {"Mode": {"ReplicatedJob": {}}}


def volume(source, **options):
    return {"Mounts": [{"Source": source, "Target": "/v", "VolumeOptions": options or None}]}


def on(*networks):
    return {"task": {"Networks": [{"Target": name} for name in networks]}}


def secret(name):
    file = {"Name": "s", "UID": "0", "GID": "0", "Mode": 256}
    return {"Secrets": [{"SecretID": "", "SecretName": name, "File": file}]}


def spec_of(api, name):
    return next((one.spec for one in api.store.view().find(Service, name=name)), None)


def image(name):
    return lambda spec: spec["TaskTemplate"]["ContainerSpec"].update(Image=name)
