"""Turns a `Repository` into restic's options, variables and files. Does no I/O.

Credentials go only into `variables` and `files`, which stay in memory. Options are public.
"""

import re
from typing import NamedTuple
from urllib.parse import unquote

from common.errors import Invalid
from common.model.backups import Repository
from common.state_backups.repository_urls import S3, SFTP, SFTP_URL

FILES = "/run/restic"  # in the container
DIRECTORY = "/repository"  # where the container has a repository that is a directory

_KEY = re.compile(r"[!-~]+")
_SSH_CONFIG = f"""\
IdentityFile {FILES}/ssh_key
IdentitiesOnly yes
PreferredAuthentications publickey
UserKnownHostsFile {FILES}/known_hosts
GlobalKnownHostsFile /dev/null
StrictHostKeyChecking yes
UpdateHostKeys no
BatchMode yes
ConnectTimeout 15
ServerAliveInterval 15
ServerAliveCountMax 4
"""


class ResticSettings(NamedTuple):
    options: tuple[str, ...]
    variables: dict[str, str]
    files: dict[str, str]  # by their names in FILES
    directory: str = ""  # of this machine, to mount at DIRECTORY
    needs_ssh: bool = False


def build_restic_settings(repository: Repository) -> ResticSettings:
    """Return how restic opens `repository`. Raises Invalid."""
    address = repository.address
    if not repository.password.strip():
        raise Invalid("the repository's password is empty")
    found = None
    if not address.isprintable():
        pass
    elif address.startswith("/"):
        found = ResticSettings(("--repo", DIRECTORY), {}, {}, directory=address)
    elif S3.fullmatch(address):
        found = _s3(repository)
    elif match := SFTP_URL.fullmatch(address):
        found = _sftp(repository, match, unquote(match["path"]), match["port"] or "22")
    elif match := SFTP.fullmatch(address):
        found = _sftp(repository, match, match["path"], "22")
    if found is None:  # the address is not shown, because a wrong one may contain a password
        raise Invalid(
            "the repository's address must be s3:https://HOST/BUCKET, sftp:USER@HOST:PATH, "
            "sftp://USER@HOST:PORT/PATH or the absolute path of a directory"
        )
    return found._replace(
        options=(*found.options, "--password-file", f"{FILES}/password"),
        files=found.files | {"password": repository.password},
    )


def _s3(repository: Repository) -> ResticSettings:
    # Without both keys, restic would ask the cloud's metadata service for the machine's own.
    if not all(map(_KEY.fullmatch, (repository.access_key_id, repository.secret_access_key))):
        raise Invalid(
            f"{repository.address} needs an access key id and a secret access key, without spaces"
        )
    variables = {
        "AWS_ACCESS_KEY_ID": repository.access_key_id,
        "AWS_SECRET_ACCESS_KEY": repository.secret_access_key,
        "AWS_DEFAULT_REGION": repository.region,
    }
    options = ("--repo", repository.address)
    if not repository.ca_certificate:
        return ResticSettings(options, variables, {})
    files = {"ca.pem": repository.ca_certificate}
    return ResticSettings((*options, "--cacert", f"{FILES}/ca.pem"), variables, files)


def _sftp(repository: Repository, match: re.Match[str], path: str, port: str) -> ResticSettings:
    if not (repository.ssh_key.strip() and repository.known_hosts.strip()):
        raise Invalid(f"{repository.address} needs an ssh key and the server's host key")
    if not path.isprintable():
        raise Invalid(f"the path in {repository.address} has a control character")
    # No part of the address gets into ssh's command line, where it could be taken for an option.
    server = f"HostName {match['host'].strip('[]')}\nPort {port}\nUser {match['user']}\n"
    files = {
        "ssh_config": server + _SSH_CONFIG,
        "ssh_key": repository.ssh_key.strip() + "\n",  # ssh refuses a key without the line's end
        "known_hosts": repository.known_hosts + "\n",
    }
    # Descriptor 3 is the container's stderr. restic may exit before it has passed on ssh's errors.
    command = f"sftp.command=/bin/sh -c 'exec ssh -F {FILES}/ssh_config server -s sftp 2>&3'"
    return ResticSettings(
        ("--repo", f"sftp:server:{path}", "-o", command), {}, files, needs_ssh=True
    )


def redact_credentials(text: str, repository: Repository) -> str:
    """Return `text` without the credentials, which a server may repeat in its errors."""
    secrets = [repository.password, repository.access_key_id, repository.secret_access_key]
    secrets += repository.ssh_key.splitlines()
    for secret in sorted(filter(None, map(str.strip, secrets)), key=len, reverse=True):
        text = text.replace(secret, "***")
    return re.sub(r"://[^/\s]*:[^/\s]*@", "://***@", text)  # in the address of a proxy
