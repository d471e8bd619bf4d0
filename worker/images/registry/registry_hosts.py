"""The settings for each registry: TLS, trusted certificates and mirrors."""

import ipaddress
import socket
import ssl
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from common.config import DaemonConfig
from common.crypto.tls import internet_client_context
from common.docker.image_reference import DEFAULT_HOST
from common.errors import Invalid
from common.wire.http_proxies import is_in_subnets, is_loopback

_HUB = "registry-1.docker.io"
# Addresses of clouds' metadata services that are not link-local.
_METADATA = frozenset(("100.100.100.200", "168.63.129.16", "192.0.0.192", "fd00:ec2::254"))


class RegistryHost(msgspec.Struct, frozen=True, kw_only=True):
    """The address and the TLS settings of a registry or mirror."""

    name: str  # host[:port], as users write it
    bases: tuple[str, ...]  # beginnings of its URLs, to be tried in this order
    tls: ssl.SSLContext | bool = True  # False accepts any certificate
    # Whether HTTP without TLS is allowed: by the settings, or because the address is loopback.
    insecure: bool = False
    local: bool = False  # whether `name` is localhost or a loopback address
    mirror: bool = False


class RegistryHosts:
    """The operator's settings for registries. The methods block: they read files and DNS."""

    def __init__(self, config: DaemonConfig) -> None:
        self._insecure = config.insecure_registries
        self._mirrors = config.registry_mirrors
        self._certificates = config.registry_certs

    def host_settings(self, name: str) -> RegistryHost:
        """Return the settings for the registry `name`.

        Raises Invalid for a certificate with errors.
        """
        local = is_loopback(name)
        listed = name in self._insecure or self._is_in_insecure_network(name)
        # With a CA certificate, only a registry that is listed as insecure may also use plain HTTP.
        insecure = listed or (local and not self._authorities(name))
        server = _HUB if name == DEFAULT_HOST else name
        schemes = ("https", "http") if insecure else ("https",)
        return RegistryHost(
            name=name,
            bases=tuple(f"{scheme}://{server}" for scheme in schemes),
            tls=self._tls(name, insecure),
            insecure=insecure,
            local=local,
        )

    def mirrors(self, name: str) -> list[RegistryHost]:
        """Return the mirrors to try before the registry `name`.

        Raises the same errors as `host_settings`.
        """
        return [self._mirror(url) for url in self._mirrors.get(name, ())]

    def _mirror(self, url: str) -> RegistryHost:
        parts = urlsplit(url)
        host = self.host_settings(parts.netloc.rpartition("@")[2])
        return msgspec.structs.replace(
            host,
            bases=(f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/')}",),
            mirror=True,
            insecure=host.insecure or parts.scheme == "http",
        )

    def _is_in_insecure_network(self, name: str) -> bool:
        networks = [entry for entry in self._insecure if "/" in entry]
        if not networks or is_in_subnets(name, networks):
            return bool(networks)
        if name == DEFAULT_HOST:
            return False  # a forged answer of DNS must not get the credentials to Docker Hub
        try:
            found = socket.getaddrinfo(urlsplit(f"//{name}").hostname, None)
        except (OSError, ValueError):  # perhaps only the proxy knows the name
            return False
        return any(is_in_subnets(str(one[4][0]), networks) for one in found)

    def _authorities(self, name: str) -> list[Path]:
        return sorted((self._certificates / name).glob("*.crt"))

    def _tls(self, name: str, insecure: bool) -> ssl.SSLContext | bool:
        authorities = self._authorities(name)
        clients = sorted((self._certificates / name).glob("*.cert"))
        if not authorities and not clients:
            return not insecure
        context = internet_client_context()
        for path in (*authorities, *clients):
            try:
                if path.suffix == ".crt":
                    context.load_verify_locations(path)
                else:
                    context.load_cert_chain(path, path.with_suffix(".key"))
            except (OSError, ssl.SSLError) as error:
                raise Invalid(
                    f"registry {name}: {path} cannot be used: {error.strerror or error}"
                ) from error
        if insecure and not authorities:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


def is_restricted_address(address: str) -> bool:
    """Whether only registries with a loopback address may redirect to this IP address.

    This is true for loopback, link-local and unspecified addresses, and for those of clouds'
    metadata services. Servers at these addresses often trust every client on this machine. The
    machine's other addresses are allowed, because other machines can reach them, too.
    """
    found = ipaddress.ip_address(address.partition("%")[0])
    found = getattr(found, "ipv4_mapped", None) or found
    own = found.is_loopback or found.is_link_local or found.is_unspecified
    return own or str(found) in _METADATA
