"""Calls the URL of an alert. No error has the URL, or a part of the answer that could repeat it."""

import asyncio
import contextlib
import os
import re
import ssl
from collections.abc import Mapping
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import urlsplit

import aiohttp
from yarl import URL

from common.asyncio_tasks import read_in_thread
from common.config import HttpProxyConfig
from common.crypto.tls import shared_internet_context
from common.model.alert import Alert
from common.wire.http_proxies import proxy_for

TIMEOUT_S = 10.0
# ntfy, since its version 2.10, then shows this field instead of the whole body
_FOR_NTFY = {"X-Template": "yes", "X-Message": "{{.message}}"}
_TEAMS = (".logic.azure.com", ".api.powerplatform.com")
_RETRY_AFTER_MAX_S = 3600.0


class DeliveryResult(NamedTuple):
    error: str = ""
    retry_after_s: float = 0.0  # the pause that the receiver has asked for


def build_payload(text: str, host: str = "") -> dict[str, object]:
    """Return one body for Slack and Mattermost (`text`), Discord (`content`) and ntfy."""
    # In a block of code, names become no links or mentions, except by Slack's <…>.
    block = "```\n" + text.replace("`", "'").replace("<", "\N{FULLWIDTH LESS-THAN SIGN}") + "\n```"
    fields: dict[str, object] = {
        "text": block,
        "content": block,
        "allowed_mentions": {"parse": []},
        "message": text,
    }
    if not host.endswith(_TEAMS):
        return fields
    # Teams accepts any body, but shows only cards. Discord has another meaning for `attachments`.
    runs = ({"type": "TextRun", "text": line} for line in text.splitlines() if line)
    lines = [{"type": "RichTextBlock", "inlines": [run]} for run in runs]
    card = {"type": "AdaptiveCard", "version": "1.2", "body": lines}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return fields | {"type": "message", "attachments": [attachment]}


async def call(proxies: HttpProxyConfig, alert: Alert, text: str) -> DeliveryResult:
    """Post `text`, or get the URL of a heartbeat."""
    context = await read_in_thread(shared_internet_context)
    try:
        async with (
            asyncio.timeout(TIMEOUT_S),
            aiohttp.ClientSession(auto_decompress=False) as session,
            session.request(
                "GET" if alert.is_heartbeat else "POST",
                URL(alert.url, encoded=True),
                json=None
                if alert.is_heartbeat
                else build_payload(text, urlsplit(alert.url).hostname or ""),
                headers=None if alert.is_heartbeat else _FOR_NTFY,
                allow_redirects=False,
                ssl=context,
                proxy=proxy_for(urlsplit(alert.url), proxies),
            ) as answer,
        ):
            return DeliveryResult(_refusal(answer.status), _retry_after_s(answer.headers))
    except TimeoutError:
        return DeliveryResult(f"no answer within {TIMEOUT_S:g} seconds")
    except aiohttp.ClientConnectorError as error:
        return DeliveryResult(f"cannot connect: {_cause(error.os_error)}")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return DeliveryResult(f"no valid answer ({type(error).__name__})")


def _retry_after_s(headers: Mapping[str, str]) -> float:
    value, parse = headers.get("Retry-After", ""), parsedate_to_datetime
    try:
        if re.fullmatch(r"[0-9.]+", value):
            seconds = float(value)
        else:
            seconds = (parse(value) - parse(headers.get("Date", ""))).total_seconds()
    except (ValueError, TypeError, OverflowError):
        return 0.0
    return min(max(seconds, 0.0), _RETRY_AFTER_MAX_S)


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
