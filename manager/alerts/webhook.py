"""Calls the URL of an alert. No error has the URL, or a part of the answer that could repeat it."""

import asyncio
import contextlib
import os
import ssl
from http import HTTPStatus
from urllib.parse import urlsplit

import aiohttp
from yarl import URL

from common.config import Proxies
from common.model.alert import Alert
from common.wire.proxies import proxy_for

TIMEOUT_S = 10.0
# ntfy, since its version 2.10, then shows this field instead of the whole body
_FOR_NTFY = {"X-Template": "yes", "X-Message": "{{.message}}"}


def body(text: str) -> dict[str, object]:
    """Return one body for Slack and Mattermost (`text`), Discord (`content`) and ntfy."""
    # In a block of code, names become no links or mentions, except by Slack's <…>.
    block = "```\n" + text.replace("`", "'").replace("<", "\N{FULLWIDTH LESS-THAN SIGN}") + "\n```"
    return {"text": block, "content": block, "allowed_mentions": {"parse": []}, "message": text}


async def call(proxies: Proxies, alert: Alert, text: str) -> str:
    """Post `text`, or get the URL of a heartbeat. Return why that has failed, or ""."""
    try:
        async with (
            asyncio.timeout(TIMEOUT_S),
            aiohttp.ClientSession(auto_decompress=False) as session,
            session.request(
                "GET" if alert.is_heartbeat else "POST",
                URL(alert.url, encoded=True),
                json=None if alert.is_heartbeat else body(text),
                headers=None if alert.is_heartbeat else _FOR_NTFY,
                allow_redirects=False,
                proxy=proxy_for(urlsplit(alert.url), proxies),
            ) as answer,
        ):
            return _refusal(answer.status)
    except TimeoutError:
        return f"no answer within {TIMEOUT_S:g} seconds"
    except aiohttp.ClientConnectorError as error:
        return f"cannot connect: {_cause(error.os_error)}"
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return f"no valid answer ({type(error).__name__})"


def _refusal(status: int) -> str:
    if 200 <= status < 300:
        return ""
    text = f"the answer is HTTP {status}"
    with contextlib.suppress(ValueError):
        text += f" {HTTPStatus(status).phrase}"
    return text + ", and redirects are not followed" * (300 <= status < 400)


def _cause(error: BaseException) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the server's certificate is not valid ({error.verify_message})"
    if isinstance(error, ssl.SSLError):
        return "the TLS handshake has failed"
    if isinstance(error, OSError) and error.errno is not None:
        return os.strerror(error.errno) if error.errno > 0 else "the host name is not known"
    return "no address of the host answers"
