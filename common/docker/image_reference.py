"""Parses names of images, such as `web`, `web:2` or `host:5000/team/web@sha256:…`.

The grammar is that of the OCI distribution specification, with Docker's defaults: `web` means
`docker.io/library/web:latest`.
"""

import functools
import re
from collections.abc import Iterable

import msgspec

from common.errors import Invalid

DEFAULT_HOST = "docker.io"
# The host in the names of shared images, which the cluster keeps. RFC 6761 reserves .invalid.
SHARED_HOST = "shoal.invalid"
UNBUILT = "to-be-built"  # the tag that stands in a spec until its image is built
SHARED_LOST = "no node can send the shared image"  # the beginning of an error of tasks
_LIBRARY = "library"
_COMPONENT = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_PATH = re.compile(rf"^{_COMPONENT}(?:/{_COMPONENT})*\Z")
_HOST = re.compile(
    r"^(?:\[[0-9a-fA-F:.]+\]|[a-zA-Z0-9](?:[a-zA-Z0-9.-]*[a-zA-Z0-9])?)(?::[0-9]{1,5})?\Z"
)
_TAG = re.compile(r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}\Z")
_DIGEST = re.compile(r"^sha256:[0-9a-f]{64}\Z")
_MAX_NAME = 255


class Reference(msgspec.Struct, frozen=True, kw_only=True):
    """The full name of an image, with a tag, a digest or both.

    If there are both, the digest selects the image.
    """

    host: str
    path: str
    tag: str = ""
    digest: str = ""

    @property
    def repository(self) -> str:
        """Return the full name of the repository: `docker.io/library/web`."""
        return f"{self.host}/{self.path}"

    @property
    def familiar_repository(self) -> str:
        """Return the short name of the repository: `web`."""
        if self.host != DEFAULT_HOST:
            return self.repository
        return self.path.removeprefix(f"{_LIBRARY}/") if self.path.count("/") == 1 else self.path

    @property
    def full_name(self) -> str:
        """Return the full name with tag or digest: `docker.io/library/web:latest`."""
        return f"{self.repository}{self._ending}"

    @property
    def familiar_name(self) -> str:
        """Return the short name with tag or digest: `web:latest`."""
        return f"{self.familiar_repository}{self._ending}"

    @property
    def digest_or_tag(self) -> str:
        """Return what to request from a registry: the digest, or the tag if there is no digest."""
        return self.digest or self.tag

    def with_digest(self, digest: str) -> "Reference":
        """Return the name of the image with this digest in the same repository."""
        return Reference(host=self.host, path=self.path, digest=digest)

    @property
    def _ending(self) -> str:
        return f"@{self.digest}" if self.digest else f":{self.tag}"


@functools.lru_cache(256)  # cached, because each list of images parses the same names
def parse(text: str) -> Reference:
    """Parse the short or full name of an image. Raises Invalid."""
    name, _, digest = text.partition("@")
    if "@" in text and not is_digest(digest):
        raise Invalid(f"image {text!r}: the part after @ must be sha256: and 64 hexadecimal digits")
    host, rest = _split_host(name)
    path, colon, tag = rest.partition(":")
    if host == DEFAULT_HOST and "/" not in path:
        path = f"{_LIBRARY}/{path}"
    if not _PATH.match(path) or len(path) + len(host) > _MAX_NAME:
        raise Invalid(f"invalid reference format: image {text!r}: {_why(path)}")
    if not _HOST.match(host):
        raise Invalid(f"invalid reference format: image {text!r}: {host!r} is not a host")
    if colon and not _TAG.match(tag):
        raise Invalid(f"invalid reference format: image {text!r}: {tag!r} is not a tag")
    return Reference(host=host, path=path, tag=tag or ("" if digest else "latest"), digest=digest)


def is_shared_image(text: str) -> bool:
    """Whether `text` is the name of a shared image, for which no registry is asked."""
    return text.startswith(f"{SHARED_HOST}/")


def has_tag_or_digest(text: str) -> bool:
    """Whether a name contains a tag or digest, so that the default `latest` is not used."""
    return "@" in text or ":" in _split_host(text)[1]


def replace_tag(name: str, tag: str) -> str:
    """Return `name` with `tag`. If `name` already has a tag, `tag` replaces it.

    `tag` can also be a digest. If `tag` is "", return `name` unchanged.
    """
    if not tag:
        return name
    name, at, digest = name.partition("@")
    colon = name.rfind(":")
    repository = name[:colon] if colon > name.rfind("/") else name
    return f"{repository}@{tag}" if ":" in tag else f"{repository}:{tag}{at}{digest}"


def from_repo_and_tag(repository: str, tag: str = "") -> Reference:
    """Return the full name of an image with this repository and tag. Raises Invalid.

    A tag in `repository` is used only if `tag` is empty.
    """
    if "@" in repository:
        raise Invalid(f"image {repository!r}: a digest cannot be given to an image")
    reference = parse(replace_tag(repository, tag))
    if is_digest(f"sha256:{reference.familiar_repository}"):
        raise Invalid(f"image {repository!r}: 64 hexadecimal digits are an id, not a name")
    if reference.familiar_repository == "sha256":
        raise Invalid(
            f"image {reference.familiar_name}: that may be an id, too; choose another name"
        )
    return reference


def registry_host(address: str) -> str:
    """Return the host in the address of a registry. For Docker Hub, this is docker.io.

    `address` can also be a URL, or "" for Docker Hub. The result is used to find the credentials to
    a registry.
    """
    host = address.partition("://")[2] or address
    host = host.partition("/")[0]
    hub = ("", "index.docker.io", "registry-1.docker.io")
    return DEFAULT_HOST if host in hub else host


def auth_config_key(host: str) -> str:
    """Return the key under which the docker command stores and sends the credentials to `host`."""
    return "https://index.docker.io/v1/" if host == DEFAULT_HOST else host


def matching_auth_keys(keys: Iterable[str], host: str) -> list[str]:
    """Return those `keys` of credentials that name the registry `host`, the preferred key first.

    Older docker commands also stored credentials under https://HOST/v1/. A login by browser stores
    tokens, which are no passwords, under further paths of Docker Hub.
    """
    host = registry_host(host)
    found = [key for key in keys if registry_host(key) == host]
    return sorted(found, key=lambda key: key != auth_config_key(host))


def is_digest(text: str) -> bool:
    """Whether the text is `sha256:` and 64 hexadecimal digits. Other digests are not supported."""
    return _DIGEST.match(text) is not None


def _split_host(name: str) -> tuple[str, str]:
    """Return the host in an image's name, and the rest of the name.

    The part before the first slash is a host if it has a dot, a port or a capital letter, or is
    `localhost`. A name without a host belongs to Docker Hub.
    """
    first, slash, rest = name.partition("/")
    looks_like_host = any(character in first for character in ".:") or first == "localhost"
    if not slash or not (looks_like_host or first != first.lower()):
        return DEFAULT_HOST, name
    return (DEFAULT_HOST if first == "index.docker.io" else first), rest


def _why(path: str) -> str:
    if path != path.lower():
        return "repository name must be lowercase"
    return "a repository name is of a-z, 0-9 and the separators . _ - /"
