"""Collects what opens a repository: from variables, files and prompts, never from arguments."""

import base64
import binascii
import os
import re
import subprocess
import sys
from pathlib import Path

import click
from msgspec.structs import replace

from cli.backups.recovery_kit import normalize_key_text
from cli.client.errors import CliError
from cli.flags import bounded_read
from common.model.backups import Repository
from common.state_backups.repository_urls import S3, SFTP, SFTP_URL

_OPEN_KEY = b"openssh-key-v1\0\0\0\0\x04none"  # the start of a key whose cipher is "none"
_S3_VARIABLES = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"


def check_repository_url(address: str) -> None:
    """Raise CliError if `address` is not valid. The error does not repeat it."""
    is_sftp = address.startswith("sftp:")
    has_password = re.match(r"sftp:(//)?[^@:]*:[^@]*@", address) if is_sftp else "@" in address
    if address.startswith("/") or (is_sftp and _sftp_host(address)):
        has_password = False
    if has_password or (address.startswith("s3:") and "?" in address):
        raise CliError(
            "the address must not contain a password, because it is shown and logged. For S3, set "
            f"{_S3_VARIABLES}; for SFTP, give --ssh-key FILE"
        )
    is_known = address.startswith("/") or S3.fullmatch(address) or _sftp_host(address)
    if not is_known or not address.isprintable() or address != address.strip():
        raise CliError(
            "the address must be s3:https://HOST/BUCKET, sftp:USER@HOST:PATH, "
            "sftp://USER@HOST:PORT/PATH, or the absolute path of a directory that all nodes share"
        )


def with_credentials(
    known: Repository,
    *,
    ssh_key: str | None,
    known_hosts: str | None,
    cacert: str | None,
    guards_key: bool = False,
) -> Repository:
    """Return `known` with the credentials that the user gives; the others stay as they are.

    The arguments are names of files. With `guards_key`, another S3 key has to be confirmed. Raises
    CliError if something is missing or cannot be used.
    """
    host, is_s3 = _sftp_host(known.address), known.address.startswith("s3:")
    if not host and (ssh_key is not None or known_hosts is not None):
        raise CliError("--ssh-key and --known-hosts are only for an address that begins with sftp:")
    if cacert is not None:
        if not is_s3:
            raise CliError("--cacert is only for an address that begins with s3:")
        known = replace(known, ca_certificate=_certificates(cacert))
    if is_s3:
        return known if guards_key and _keeps_key(known) else _with_s3_key(known)
    if not host:
        return known
    if ssh_key is not None:
        known = replace(known, ssh_key=_private_key(ssh_key))
    elif not known.ssh_key:
        raise CliError(
            "SFTP needs --ssh-key FILE. All nodes get this key, so make one only for backups, and "
            "allow it on the server: ssh-keygen -t ed25519 -N '' -f backup-key"
        )
    if known_hosts is not None or not known.known_hosts:
        known = replace(known, known_hosts=_host_keys(host, known_hosts))
    return known


def _keeps_key(known: Repository) -> bool:
    """Whether to ignore the variables, which may have a personal key. Raises CliError."""
    if os.environ.get("AWS_ACCESS_KEY_ID", "").strip() in ("", known.access_key_id):
        return not any(map(os.environ.get, ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")))
    differs = "AWS_ACCESS_KEY_ID is another key than the one that the backups use"
    if not sys.stdin.isatty():
        raise CliError(
            f"{differs}. To give it to all nodes, add --replace-key; to keep theirs, unset "
            f"{_S3_VARIABLES}"
        )
    return not click.confirm(f"{differs}. Give it to all nodes?", err=True)


def _with_s3_key(known: Repository) -> Repository:
    key_id, secret, region = (
        os.environ.get(f"AWS_{name}", "").strip()
        for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "DEFAULT_REGION")
    )
    if key_id and os.environ.get("AWS_SESSION_TOKEN"):
        raise CliError(
            "AWS_SESSION_TOKEN is set, so these credentials expire. Unset it, and set "
            f"{_S3_VARIABLES} to a permanent key"
        )
    if not key_id and not secret:
        key_id, secret = known.access_key_id, known.secret_access_key
    if not (key_id and secret) and not sys.stdin.isatty():
        raise CliError(f"S3 needs credentials: set {_S3_VARIABLES}")
    key_id = key_id or click.prompt("Access key id", err=True).strip()
    secret = secret or click.prompt("Secret access key", hide_input=True, err=True).strip()
    return replace(
        known, access_key_id=key_id, secret_access_key=secret, region=region or known.region
    )


def _sftp_host(address: str) -> str:
    """Return the server of an SFTP address as known_hosts names it, or "" for other addresses."""
    for pattern in (SFTP_URL, SFTP):
        if found := pattern.fullmatch(address):
            host, port = found["host"].strip("[]").lower(), found.groupdict().get("port")
            return host if port in (None, "22") else f"[{host}]:{port}"
    return ""


def _read(flag: str, file: str) -> str:
    try:
        return normalize_key_text(bounded_read.read_text(file, "utf-8-sig", errors="replace"))
    except OSError as error:
        raise CliError(f"cannot read {flag} {file}: {error.strerror}") from error


def _certificates(file: str) -> str:
    pattern = r"-----BEGIN CERTIFICATE-----\n[^-]+-----END CERTIFICATE-----\n"
    if found := re.findall(pattern, _read("--cacert", file)):
        return "".join(found)
    raise CliError(f"--cacert {file} has no certificate in PEM format")


def _private_key(file: str) -> str:
    text = _read("--ssh-key", file)
    found = re.fullmatch(r"-----BEGIN ([A-Z ]*)PRIVATE KEY-----\n(.+)\n-----END .*", text, re.S)
    try:
        is_openssh = found and found[1] == "OPENSSH "
        start = base64.b64decode(found[2]) if found and is_openssh else _OPEN_KEY
    except (binascii.Error, ValueError):
        found = None
    if found is None:
        raise CliError(
            f"--ssh-key {file} is not an OpenSSH private key; give the file without .pub"
        )
    if "ENCRYPTED" in text or not start.startswith(_OPEN_KEY):
        raise CliError(
            f"--ssh-key {file} has a passphrase, which nodes cannot enter. Make a key only for "
            "backups, and allow it on the server: ssh-keygen -t ed25519 -N '' -f backup-key"
        )
    return text


def _host_keys(host: str, given: str | None) -> str:
    """Return the lines for `host` in the file `given`, or in the user's known_hosts."""
    usual = (Path.home() / ".ssh/known_hosts", Path("/etc/ssh/ssh_known_hosts"))
    if given is not None:
        texts = [_read("--known-hosts", given)]
    else:
        texts = [_read("the file", str(file)) for file in usual if file.exists()]
    try:
        found = subprocess.run(  # it also finds hashed names and patterns
            ["ssh-keygen", "-F", host, "-f", "/dev/stdin"],
            input="".join(texts),
            capture_output=True,
            text=True,
            check=False,
        )
    except OSError as error:
        raise CliError(f"cannot run ssh-keygen: {error.strerror}; install OpenSSH") from error
    if lines := normalize_key_text(found.stdout):
        return lines
    raise CliError(
        f"{given or usual[0]} has no host key of {host}, so nodes could not recognize the server. "
        "Log in there once with ssh, or give --known-hosts FILE with the output of ssh-keyscan"
    )
