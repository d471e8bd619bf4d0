"""Reports the progress of a deployment to a client that waits for its outcome."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable

from common.clock import Clock
from common.errors import NotFound
from common.model.deployment import RUNNING
from manager.deployments.describe import DeploymentInfo
from manager.verdicts.rollout_evaluator import POLL_S
from manager.verdicts.rollout_reports import HEARTBEAT

_SERVICES_PER_POLL = 20  # for each such number, the pause between two looks grows by POLL_S
# A long wait gets fewer looks: the pause is this share of it, but at most `_LONG_PAUSE_S`.
_SHARE_OF_WAIT = 0.02
_LONG_PAUSE_S = 0.5


async def stream_progress(
    deployment: DeploymentInfo, look: Callable[[], Awaitable[DeploymentInfo]], clock: Clock
) -> AsyncGenerator[DeploymentInfo, None]:
    """Yield `deployment`, and then what `look` returns, until it has ended or is removed."""
    yield deployment
    began_at = sent_at = clock.now()
    while deployment.state == RUNNING:
        pause_s = POLL_S * (1 + len(deployment.services) // _SERVICES_PER_POLL)
        waited_s = (clock.now() - began_at).total_seconds()
        await asyncio.sleep(max(pause_s, min(waited_s * _SHARE_OF_WAIT, _LONG_PAUSE_S)))
        try:
            latest = await look()
        except NotFound:  # the client's next request gets this error
            return
        now = clock.now()
        if latest != deployment or abs(now - sent_at) >= HEARTBEAT:
            deployment = latest
            sent_at = now
            yield deployment
