"""Finds credentials for web servers and git repositories among the client's secrets.

The secrets have BuildKit's names, such as HTTP_AUTH_TOKEN_example.com for a web server, and
GIT_AUTH_TOKEN.example.com or GIT_AUTH_TOKEN for git.
"""

import base64
from urllib.parse import urlsplit

from worker.builder.build_request import BuildSession


async def git_auth_header(url: str, client: BuildSession) -> str:
    """Return the Authorization header for a repository; "" if the client has no secret for it."""
    host = urlsplit(url).netloc.rpartition("@")[2]
    for ending in (f".{host}", ""):
        if header := await _secret(client, f"GIT_AUTH_HEADER{ending}"):
            return header
        if token := await _secret(client, f"GIT_AUTH_TOKEN{ending}"):
            return "basic " + base64.b64encode(f"x-access-token:{token}".encode()).decode()
    return ""


async def http_auth_header(url: str, client: BuildSession) -> str:
    """Return the Authorization header for a web server; "" if the client has no secret for it."""
    host = urlsplit(url).hostname or ""
    if header := await _secret(client, f"HTTP_AUTH_HEADER_{host}"):
        return header
    token = await _secret(client, f"HTTP_AUTH_TOKEN_{host}")
    return f"Bearer {token}" if token else ""


async def _secret(client: BuildSession, name: str) -> str:
    return (await client.secret(name) or b"").decode("utf-8", "replace").strip()
