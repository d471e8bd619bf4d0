"""Stores the user's logins to registries, and creates the headers that send them to the daemon.

Uses the files of the docker command (config.json in DOCKER_CONFIG or ~/.docker) and its credential
helpers, so that one login works for both commands.
"""

import base64
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import click

from cli.client.errors import CliError
from common.disk import atomic_files
from common.docker.image_reference import auth_config_key, matching_auth_keys, parse, registry_host
from common.errors import Invalid

_HELPER_S = 30.0


class _NoHelper(CliError):
    """A credential helper is missing, or does not answer."""


def registry_auth_header(reference: str) -> dict[str, str]:
    """Return the header with the login for an image's registry, or {} without a login.

    Raises CliError.
    """
    found = stored_login(reference)
    text = json.dumps(found)
    return {"X-Registry-Auth": base64.urlsafe_b64encode(text.encode()).decode()} if found else {}


def stored_login(reference: str) -> dict[str, str]:
    """Return the user's login for the registry of an image, or {} if there is none.

    Raises CliError.
    """
    try:
        host = parse(reference).host
    except Invalid:
        return {}  # the daemon reports the invalid name
    try:
        found = _found(host)
    except _NoHelper as error:  # a public image needs no login
        click.echo(f"Warning: {error}", err=True)
        return {}
    return found | {"serveraddress": auth_config_key(host)} if found else {}


def registry_config_header() -> dict[str, str]:
    """Return the header with all logins, because a build may need images of any registry.

    Raises CliError.
    """
    config = _read()
    servers = {*config.get("auths", {}), *config.get("credHelpers", {})}
    found, errors = {}, set()
    if store := config.get("credsStore"):
        try:
            servers |= set(json.loads(_run_helper(store, "list", "") or "{}"))
        except _NoHelper as error:
            errors.add(str(error))
    for server in servers:
        try:
            if login := _found(registry_host(server)):
                found[server] = login
        except CliError as error:  # the build may not need this registry
            errors.add(str(error))
    for text in sorted(errors):
        click.echo(f"Warning: {text}", err=True)
    return {"X-Registry-Config": base64.urlsafe_b64encode(json.dumps(found).encode()).decode()}


def _found(host: str) -> dict[str, str]:
    try:
        return _known(_read(), host)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise CliError(
            f"the credentials for {host} in {_file()} are damaged: log in again"
        ) from error


def _known(config: dict[str, Any], host: str) -> dict[str, str]:
    if helper := _helper(config, host):
        answer = _run_helper(helper, "get", auth_config_key(host))
        if not answer:
            return {}
        kept = json.loads(answer)
        return _either(kept["Username"], kept["Secret"])
    logins = config.get("auths") or {}
    login: dict[str, str] = next((logins[key] for key in matching_auth_keys(logins, host)), {})
    if login.get("identitytoken"):
        return {"identitytoken": login["identitytoken"]}
    name, _, password = base64.b64decode(login.get("auth", "")).decode().partition(":")
    if not name:
        name, password = login.get("username", ""), login.get("password", "")
    return _either(name, password) if name else {}


def _either(name: str, secret: str) -> dict[str, str]:
    """Return a login in the API's form. For a token, credential helpers return the name <token>."""
    if name == "<token>":
        return {"identitytoken": secret}
    return {"username": name, "password": secret}


def remove_login(host: str) -> None:
    """Remove the login to the registry `host`.

    Raises CliError if there is no login. With a credential helper, a missing login is no error.
    Raises OSError if the file with the logins cannot be written.
    """
    config = _read()
    if helper := _helper(config, host):
        _run_helper(helper, "erase", auth_config_key(host))
    logins = config.get("auths") or {}
    keys = matching_auth_keys(logins, host)
    if not keys and not helper:
        raise CliError(f"not logged in to {host}")
    for key in keys:
        del logins[key]
    _write(config)


def store_login(host: str, username: str, password: str, token: str | None) -> None:
    """Store the login to the registry `host`, with `token` instead of the password if it is given.

    Raises CliError and OSError.
    """
    config = _read()
    entry: dict[str, str] = {}
    if helper := _helper(config, host):
        name, secret = ("<token>", token) if token else (username, password)
        _run_helper(
            helper,
            "store",
            json.dumps({"ServerURL": auth_config_key(host), "Username": name, "Secret": secret}),
        )
    else:
        plain = f"{username}:{'' if token else password}"
        entry["auth"] = base64.b64encode(plain.encode()).decode()
        if token:
            entry["identitytoken"] = token
    config.setdefault("auths", {})[auth_config_key(host)] = entry
    _write(config)


def _helper(config: dict[str, Any], host: str) -> str:
    helpers = config.get("credHelpers", {})
    return str(
        helpers.get(host, helpers.get(auth_config_key(host), config.get("credsStore"))) or ""
    )


def _run_helper(helper: str, verb: str, text: str) -> str:
    program = f"docker-credential-{helper}"
    try:
        done = subprocess.run(
            [program, verb],
            input=text,
            capture_output=True,
            text=True,
            timeout=_HELPER_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise _NoHelper(
            f"cannot run {program}, which stores credentials: {error}; install it, or remove "
            f"{helper!r} from {_file()}"
        ) from error
    if done.returncode == 0:
        return done.stdout
    if verb == "store":
        raise CliError(f"{program} could not store the credentials: {done.stdout.strip()}")
    # Helpers say "credentials not found …" if they have no login for this server.
    why = done.stdout.strip() or done.stderr.strip()
    # matches text: the credential helpers'
    if "credentials not found" not in why:
        if verb == "erase":
            raise CliError(f"{program} could not remove the credentials: {why}")
        click.echo(f"Warning: `{program} {verb}` failed: {why}", err=True)
    return ""


def _file() -> Path:
    directory = os.environ.get("DOCKER_CONFIG")
    return (Path(directory) if directory else Path.home() / ".docker") / "config.json"


def _read() -> dict[str, Any]:
    """Return the content of the file with the logins, without fields that are null.

    Raises CliError.
    """
    try:
        found = json.loads(_file().read_text().strip() or "{}")
        if not isinstance(found, dict):
            raise ValueError("it contains no JSON object")
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise CliError(
            f"cannot read the credentials in {_file()}: {error}; correct the file, or move it away "
            "and log in again"
        ) from error
    return {name: value for name, value in found.items() if value is not None}


def _write(config: dict[str, Any]) -> None:
    """Replace the file with the logins atomically. Only its owner can read the new file."""
    path = _file().resolve()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    data = json.dumps(config, indent="\t").encode()
    atomic_files.replace(path, data, mode=0o600, concurrent=True)
