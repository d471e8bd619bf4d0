"""Defines the input of every check."""

import dataclasses
import datetime as dt
import functools
from collections.abc import Mapping, Sequence

from common.model.node import Node
from common.model.service import Service
from common.protocol.dispatcher import ManagerAddress
from common.protocol.node_resources import ResourceReport
from common.protocol.port_checks import PortFault
from manager.api.manager_status import ManagerInfo
from manager.history.shortages import NodePressure
from manager.history.timeline import TimelineEntry
from manager.routes.readings import RouteReadings
from manager.store.view import View


@dataclasses.dataclass(frozen=True)
class ClusterSnapshot:
    """The cluster at one moment, as far as the caller may see it."""

    view: View
    now: dt.datetime
    managers: Sequence[ManagerInfo] = ()
    history: Sequence[TimelineEntry] = ()  # of the last hour
    port_faults: Sequence[PortFault] = ()  # also of tasks that `view` hides
    resources: Mapping[str, ResourceReport] = dataclasses.field(default_factory=dict)  # by node id
    pressure: Mapping[str, NodePressure] = dataclasses.field(default_factory=dict)  # by node id
    routes: RouteReadings | None = None
    focus: Sequence[Service] = ()  # if there are any, a check may skip the other services
    own: ManagerAddress | None = None  # the manager that answers, with the address that it has now
    silent_nodes: Mapping[str, frozenset[str]] = dataclasses.field(default_factory=dict)

    @functools.cached_property
    def nodes(self) -> list[Node]:
        return self.view.find(Node)
