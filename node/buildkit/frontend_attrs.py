"""Translates the attributes of BuildKit's Dockerfile frontend into a build request.

Does no I/O.
"""

from collections.abc import Mapping

import msgspec

from common.docker.image_reference import Reference, parse
from common.errors import Invalid, NotSupported
from common.model.container import HostConfig
from common.model.task import Ulimit
from node.buildkit.build_context import UPLOADED, ContextLocation
from worker.builder.build_context import DEFAULT
from worker.builder.build_request import BuildRequest, normalize_context_name
from worker.builder.http_source import is_remote_context
from worker.dockerfile.parser import check_syntax_directive
from worker.engine.config.container_settings import HOST_GATEWAY

_ARGUMENT, _LABEL, _CONTEXT, _ATTESTATION = "build-arg:", "label:", "context:", "attest:"
# Prefixes of the values that an additional build context can have.
_IMAGE, _DIRECTORY = "docker-image://", "local:"
# Clients ask for the address of `host-gateway`, and send it back in the build request. The real
# address differs between networks. So clients get this address, which is never in use (RFC 7600),
# and the builder replaces it.
GATEWAY = "192.0.0.8"
# Attributes that `_check` accepts with any value. `parse_build_request` uses `filename` and
# `cache-imports`. The others are ignored, because they do not change the image.
_ACCEPTED = {"filename", "cache-imports", "cmdline", "frontend.caps", "multi-platform"}
# Prefix of an attribute with the id of the session that offers a directory.
_SHARED = "local-sessionid:"
_ACCEPTED_PREFIXES = ("sharedkey:", _SHARED, "vcs:")
_KNOWN = {
    "add-hosts", "cgroup-parent", "cpuperiod", "cpuquota", "cpusetcpus", "cpusetmems", "cpushares",
    "force-network-mode", "image-resolve-mode", "memory", "memswap", "no-cache", "platform",
    "shm-size", "target", "ulimit",
}  # fmt: skip
_NUMBER = {"memory", "memswap", "cpushares", "cpuperiod", "cpuquota", "shm-size"}


class _CacheImport(msgspec.Struct, rename={"kind": "Type", "attrs": "Attrs"}):
    """A source from which a client wants to import build results."""

    kind: str
    attrs: Mapping[str, str] = {}


def context_location(attrs: Mapping[str, str], session: str) -> ContextLocation:
    """Return where the client offers the files of a build. `session` is the build's session id."""
    return ContextLocation(
        own=session,
        shared=_named(attrs, _SHARED),
        uploaded="" if _is_remote(attrs) else attrs.get("context", ""),
        named=_contexts(attrs, _DIRECTORY),
    )


def _contexts(attrs: Mapping[str, str], kind: str) -> dict[str, str]:
    """Return the additional build contexts whose value begins with `kind`, by name."""
    found = _named(attrs, _CONTEXT)
    return {name: v.removeprefix(kind) for name, v in found.items() if v.startswith(kind)}


def parse_build_request(attrs: Mapping[str, str]) -> BuildRequest:
    """Return the build that the attributes ask for. Raises Invalid, NotSupported."""
    _check(attrs)
    get = attrs.get
    return BuildRequest(
        dockerfile=get("filename") or DEFAULT,
        arguments=_named(attrs, _ARGUMENT),
        labels=_named(attrs, _LABEL),
        target=get("target", ""),
        fresh="no-cache" in attrs,
        pull=get("image-resolve-mode") == "pull",
        images={
            normalize_context_name(name): image for name, image in _contexts(attrs, _IMAGE).items()
        },
        cache_from=_sources(get("cache-imports", "")),
        platform=get("platform", ""),
        notes=_notes(attrs),
        host=_host(attrs),
        remote=attrs["context"] if _is_remote(attrs) else "",
        directories={
            normalize_context_name(name): address
            for name, address in _named(attrs, _CONTEXT).items()
            if is_remote_context(address)
        },
    )


def _is_remote(attrs: Mapping[str, str]) -> bool:
    """Whether the build's files are on another server, and not with the client."""
    context = attrs.get("context", "")
    return is_remote_context(context) and not context.startswith(UPLOADED)


def _check(attrs: Mapping[str, str]) -> None:
    for name, value in attrs.items():
        if name in _ACCEPTED or name.startswith(
            (*_ACCEPTED_PREFIXES, _ARGUMENT, _LABEL, _ATTESTATION)
        ):
            continue
        if name == "source":  # set by --build-arg BUILDKIT_SYNTAX
            _check_frontend(value)
            continue
        if name == "dockerfilekey":  # the client sends the Dockerfile, whatever the context is
            if "context" not in attrs:
                continue
            raise NotSupported(
                "the build context is not a directory of the client, so the Dockerfile must be a "
                "part of it: give its path there with -f"
            )
        if name == "context":
            if is_remote_context(value):
                continue
            raise NotSupported(f"context {value[:200]!r} is not supported: send a directory")
        if name.startswith(_CONTEXT):
            if value.startswith((_IMAGE, _DIRECTORY)) or is_remote_context(value):
                continue
            raise NotSupported(
                f"--build-context {name.removeprefix(_CONTEXT)}={value[:200]} is not supported: "
                "use a directory, a repository or docker-image://NAME"
            )
        if name not in _KNOWN:
            raise NotSupported(f"{name} = {value[:80]!r} is not supported for builds")
    if stages := attrs.get("no-cache"):
        raise NotSupported(f"--no-cache-filter {stages} is not supported: use --no-cache")


def _notes(attrs: Mapping[str, str]) -> tuple[str, ...]:
    """Return a warning if the client asks for attestations. Some clients do so by default."""
    kinds = ", ".join(sorted(_named(attrs, _ATTESTATION)))
    return (f"attestations are not supported; the image has none: {kinds}",) if kinds else ()


def _check_frontend(image: str) -> None:
    try:
        check_syntax_directive(image)
    except ValueError as error:
        raise NotSupported(str(error)) from None


def _named(attrs: Mapping[str, str], prefix: str) -> dict[str, str]:
    return {k.removeprefix(prefix): v for k, v in attrs.items() if k.startswith(prefix)}


def _sources(text: str) -> tuple[str, ...]:
    """Return the images in --cache-from. Raises Invalid, or NotSupported for other sources."""
    try:
        found = msgspec.json.decode(text, type=list[_CacheImport]) if text else []
    except (msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"cache-imports = {text[:80]!r} is not valid: {error}") from error
    for one in found:
        if one.kind != "registry":
            raise NotSupported(f"--cache-from type={one.kind} is not supported: name an image")
    return tuple(one.attrs.get("ref", "") for one in found)


def _host(attrs: Mapping[str, str]) -> HostConfig:
    """Return the limits and settings for the containers of RUN instructions."""
    try:
        number = {name: int(attrs.get(name, "") or 0) for name in _NUMBER}
    except ValueError as error:
        raise Invalid(f"the limits of a build must be numbers: {error}") from error
    hosts = attrs.get("add-hosts", "").replace(f"={GATEWAY}", f"={HOST_GATEWAY}").split(",")
    return HostConfig(
        memory=number["memory"],
        memory_swap=number["memswap"],
        cpu_shares=number["cpushares"],
        cpu_period=number["cpuperiod"],
        cpu_quota=number["cpuquota"],
        cpuset_cpus=attrs.get("cpusetcpus", ""),
        cpuset_mems=attrs.get("cpusetmems", ""),
        shm_size=number["shm-size"],
        network_mode=attrs.get("force-network-mode") or "default",
        extra_hosts=tuple(host.replace("=", ":", 1) for host in hosts if host) or None,
        cgroup_parent=attrs.get("cgroup-parent", ""),
        ulimits=tuple(map(_ulimit, filter(None, attrs.get("ulimit", "").split(",")))) or None,
    )


def _ulimit(text: str) -> Ulimit:
    """Parse a limit such as `nofile=1024:2048`. Raises Invalid."""
    name, _, limits = text.partition("=")
    soft, _, hard = limits.partition(":")
    try:
        return Ulimit(name=name, soft=int(soft), hard=int(hard or soft))
    except ValueError:
        raise Invalid(f"ulimit {text!r} is not valid: name=soft:hard") from None


def parse_image_names(text: str) -> tuple[Reference, ...]:
    """Return the names that the client wants for the built image. Raises Invalid."""
    found = tuple(parse(name) for name in dict.fromkeys(text.split(",")) if name)
    for name in found:
        if name.digest:
            raise Invalid(
                f"invalid reference format: {name.familiar_name}: a digest cannot be given"
            )
    return found
