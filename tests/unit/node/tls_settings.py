"""Builds the daemon's settings for an API with TLS."""

from pathlib import Path

from common.config import DaemonConfig


def settings(directory: Path) -> DaemonConfig:
    names = {"tlscacert": "ca", "tlscert": "cert", "tlskey": "key"}
    files = {name: str(directory / f"{file}.pem") for name, file in names.items()}
    return DaemonConfig(tlsverify=True, **files)  # type: ignore[arg-type]
