"""What most parts of the engine need. It uses none of these parts itself."""

from collections.abc import Callable
from dataclasses import dataclass

from common.clock import Clock
from common.config import DaemonConfig
from common.ids import Ids
from worker.background_tasks import BackgroundTasks
from worker.engine.config.runtimes import Runtimes
from worker.engine.config.userns_remap import UsernsMap
from worker.engine.events import EventBus
from worker.engine.filesystem.tmpfs_files import MemoryFiles
from worker.engine.model.container import Container
from worker.engine.model.container_store import Disk
from worker.engine.model.interfaces import Images, Networks
from worker.runtime.cgroups import Hierarchy
from worker.runtime.shim_client import ShimClient
from worker.volumes.volume_service import Volumes


@dataclass(frozen=True, kw_only=True)
class Shared:
    config: DaemonConfig
    clock: Clock
    ids: Ids
    containers: dict[str, Container]  # by id
    find: Callable[[str], Container]
    running: Callable[[], list[Container]]
    background: BackgroundTasks
    disk: Disk
    memory: MemoryFiles
    hierarchy: Hierarchy
    shim: ShimClient
    events: EventBus
    images: Images
    networks: Networks
    volumes: Volumes
    runtimes: Runtimes
    users: UsernsMap
