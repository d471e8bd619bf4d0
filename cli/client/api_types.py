"""Types of the API's answers that commands use most: the fields that they read.

Import this module only under TYPE_CHECKING, so that it adds nothing to the command's start time.
Specs stay plain dictionaries, because commands edit them by paths and send all fields back.
"""

from typing import Any, NotRequired, TypedDict


class ObjectVersion(TypedDict):
    Index: int


class _Object(TypedDict):
    ID: str
    Version: ObjectVersion
    CreatedAt: str
    Spec: dict[str, Any]


class Port(TypedDict):
    Protocol: str
    TargetPort: int
    PublishedPort: int
    PublishMode: str
    HostIp: NotRequired[str]


class Ports(TypedDict, total=False):
    Ports: list[Port]


class UpdateStatus(TypedDict, total=False):
    State: str
    Message: str
    Rebalancing: bool


class JobStatus(TypedDict, total=False):
    JobIteration: ObjectVersion
    NextExecution: str


class ServiceStatus(TypedDict, total=False):
    RunningTasks: int
    DesiredTasks: int
    CompletedTasks: int


class Service(_Object, total=False):
    PreviousSpec: dict[str, Any]
    Endpoint: Ports
    UpdateStatus: UpdateStatus
    JobStatus: JobStatus
    ServiceStatus: ServiceStatus  # only in a list that was requested with `status`


class ContainerStatus(TypedDict, total=False):
    ContainerID: str
    ExitCode: int


class TaskStatus(TypedDict):
    State: str
    Timestamp: str
    Message: NotRequired[str]
    Err: NotRequired[str]
    ContainerStatus: NotRequired[ContainerStatus]
    PortStatus: NotRequired[Ports]


class Task(_Object):
    Status: TaskStatus
    DesiredState: str
    Name: NotRequired[str]
    ServiceID: NotRequired[str]
    NodeID: NotRequired[str]
    Slot: NotRequired[int]
    JobIteration: NotRequired[ObjectVersion]


class EngineDescription(TypedDict, total=False):
    EngineVersion: str


class NodeDescription(TypedDict, total=False):
    Hostname: str
    Engine: EngineDescription
    Resources: dict[str, int]
    TLSInfo: dict[str, str]


class NodeStatus(TypedDict):
    State: str


class ManagerStatus(TypedDict, total=False):
    Leader: bool
    Reachability: str


class Node(_Object):
    Status: NodeStatus
    Description: NotRequired[NodeDescription]
    ManagerStatus: NotRequired[ManagerStatus]


class ListedNode(Node):
    """A node with the fields that `node ls` adds."""

    Self: bool
    TLSStatus: str


class RemedyPart(TypedDict):
    Text: str
    Command: NotRequired[list[str]]
    Separates: NotRequired[bool]


class _Report(TypedDict):
    Kind: str
    ID: str
    Name: str
    Text: str


class Problem(_Report):
    Severity: str
    Reasons: list[str]
    Tried: str
    Remedy: str
    RemedyParts: NotRequired[list[RemedyPart]]
    Since: NotRequired[str | None]
    WaitsFor: NotRequired[list[str]]
    TaskErrors: NotRequired[list[str]]
    ReasonCode: NotRequired[str]
    CausedBy: NotRequired[str]  # from release 0.8.0 on
    Summary: NotRequired["Problem"]  # the same
    Effects: NotRequired[list[str]]  # the same
    Also: NotRequired[str]  # added by `why`: other objects with the same problem


class DiagnosisEvent(_Report):
    At: str
    Count: NotRequired[int]


class Diagnosis(TypedDict):
    """What concerns one service, stack or node."""

    Stack: str
    Problems: list[Problem]
    Incidents: list[dict[str, Any]]
    Events: list[DiagnosisEvent]


class StackObjectChange(TypedDict):
    """An object of a stack, and what a deployment does with it."""

    Action: str
    Kind: str
    Name: str
    Changed: NotRequired[list[str]]
    Keys: NotRequired[list[str]]
    Title: NotRequired[str]


class DeployedService(TypedDict):
    Name: str
    Status: str
    Before: int
    IsChanged: bool
    IsHeld: bool
    IsOneTime: bool
    IsReady: bool
    IsLive: NotRequired[bool]
    IsRolledBack: NotRequired[bool]  # from release 0.6.0 on
    HasCause: NotRequired[bool]  # the same
    WaitsForNode: NotRequired[bool]  # from release 0.8.0 on
    Starts: NotRequired[bool]  # the same


class ServiceVerdict(TypedDict):
    Name: str
    Verdict: str
    Status: str


class VerdictReport(TypedDict):
    Verdict: str
    Reason: str
    FailedTask: NotRequired[str]
    IsTroubled: NotRequired[bool]
    Services: list[ServiceVerdict]


class Deployment(TypedDict):
    Number: int
    CreatedAt: str
    FinishedAt: str | None
    By: str
    Author: NotRequired[str]
    Message: str
    State: str
    Verdict: NotRequired[str]
    Error: str
    FailedTask: str
    RollbackTo: int
    RolledBackBy: int
    Notes: list[str]
    Parts: list[StackObjectChange]
    Services: list[DeployedService]
    IsUntried: NotRequired[bool]  # from release 0.8.0 on
    Stopped: NotRequired[list[str]]  # the same
    ScaledToZero: NotRequired[list[str]]  # the same
    Warnings: NotRequired[list[str]]


class DeploymentStarted(TypedDict):
    Deployment: Deployment
    Parts: list[StackObjectChange]
    Warnings: NotRequired[list[str]]


class DeploymentHistory(TypedDict):
    RollbackTo: int
    AdvisedRollbackTo: NotRequired[int]
    Deployments: list[Deployment]
    Changes: list[StackObjectChange]
    TakesProjectFiles: NotRequired[bool]
    ChecksLosses: NotRequired[bool]
    Release: NotRequired[str]
    WithoutImages: NotRequired[list[int]]


class DryRunStep(TypedDict):
    Action: str
    Service: str
    Slot: int
    FromNode: str
    ToNode: str
    Reason: NotRequired[str]


class DryRunPlan(TypedDict):
    Steps: list[DryRunStep]
    Counts: dict[str, int]
