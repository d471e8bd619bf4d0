// The parts of the API's answers that the console uses, with the API's names.

export type Role = "discover" | "view" | "deploy" | "admin";

/** Who the daemon takes the console's user for (`common/model/access_control.py`). */
export interface Caller {
  Name: string;
  Role: Role;
  Stacks: string[];
}

export interface AuditRecord {
  Time: string;
  Who: string;
  Via: string;
  Action: string;
  Kind: string;
  Name: string;
  Stack: string;
  Node: string;
  Changes: string[];
  Refused: boolean;
  Error: string;
  Count: number;
}

/** A service in a list (`manager/diagnosis/console_overview.py`). */
export interface ServiceRow {
  ID: string;
  Name: string;
  Stack: string;
  Image: string;
  Digest?: string;
  Mode: string;
  Running: number;
  Wanted: number;
  /** Leaders before release 0.5.0 give none. */
  Verdict?: Verdict;
  Update: string;
  Ports: string[];
  Routed?: boolean;
  Stopped?: boolean;
  UpdatedAt: string;
}

export interface NodeRow {
  ID: string;
  Name: string;
  Address: string;
  Role: string;
  Leader: boolean;
  State: string;
  Availability: string;
  Release: string;
  Tasks: number;
  CPUs: number;
  ReservedCPUs: number;
  Memory: number;
  ReservedMemory: number;
  Labels: Record<string, string>;
}

/** What tasks can still get on a node. */
export interface NodeResources {
  FreeMemoryBytes: number;
}

export interface Problem {
  Severity: "error" | "warning";
  Kind: "cluster" | "node" | "service" | "stack" | "alert" | "backup" | "access";
  ID: string;
  Name: string;
  Text: string;
  Since?: string;
  Reasons: string[];
  Tried: string;
  Remedy: string;
  /** The remedy in pieces. */
  RemedyParts?: { Text: string; Command?: string[] }[];
  /** The id of a node. */
  CausedBy?: string;
  /** Stands for all problems with the same `CausedBy`. */
  Summary?: Problem;
  Effects?: string[];
}

export interface Changes {
  Complete: boolean;
  Services: ServiceRow[];
  Nodes: NodeRow[];
  Removed: string[];
  Problems?: Problem[];
  TryingRoutes?: boolean;
}

/** An event of the last hour. */
export interface Happening {
  At: string;
  FirstAt: string;
  Kind: "node" | "service" | "stack";
  ID: string;
  Name: string;
  Severity: "info" | "warning" | "error";
  Text: string;
  Count?: number;
  NodeID?: string;
}

export interface Incident {
  Kind: string;
  SubjectID: string;
  Name: string;
  /** null unless the subject is a service. */
  Stack: string | null;
  Start: string;
  End: string | null;
  Text: string;
}

/** CPU and memory use in the last hour or day, oldest value first. null: not measured. */
export interface UsageSeries {
  End: string;
  StepSeconds: number;
  CPUs: (number | null)[];
  MemoryBytes: (number | null)[];
  DiskBytes?: [used: number, total: number] | null;
}

export interface Port {
  PublishedPort?: number;
  TargetPort: number;
  Protocol: string;
  HostIp?: string;
}

export interface Task {
  ID: string;
  ServiceID: string;
  Slot?: number;
  JobIteration?: { Index?: number };
  NodeID?: string;
  CreatedAt: string;
  DesiredState: string;
  Status: {
    State: string;
    Timestamp: string;
    Message?: string;
    Err?: string;
    ContainerStatus?: { ExitCode?: number; ContainerID?: string };
    PortStatus?: { Ports?: Port[] };
  };
  Spec: TaskSpec;
  NetworksAttachments?: { Network: { Spec?: { Name: string } }; Addresses: string[] }[];
}

interface Resources {
  NanoCPUs?: number;
  MemoryBytes?: number;
}

export interface TaskSpec {
  ContainerSpec?: { Image?: string; TTY?: boolean; Healthcheck?: { Test?: string[]; Interval?: number } };
  Resources?: { Limits?: Resources; Reservations?: Resources };
  Placement?: { Platforms?: { Architecture?: string; OS?: string }[] };
  ForceUpdate?: number;
  Networks?: { Target: string }[];
}

export interface TaskUsage {
  CPUs: number | null;
  MemoryBytes: number;
}

export interface Health {
  Status: string;
  Log?: { End: string; ExitCode: number; Output: string }[] | null;
}

/** The parts of a service's spec that the console reads or changes. It sends the others back unchanged. */
export interface ServiceSpec {
  Name: string;
  Labels?: Record<string, string>;
  Mode: { Replicated?: { Replicas?: number }; Global?: object; ReplicatedJob?: { TotalCompletions?: number } };
  TaskTemplate: TaskSpec;
}

export interface Service {
  ID: string;
  Version: { Index: number };
  CreatedAt: string;
  UpdatedAt: string;
  Spec: ServiceSpec;
  PreviousSpec?: ServiceSpec;
  UpdateStatus?: { State: string; Message?: string; StartedAt?: string; CompletedAt?: string };
  Endpoint?: { Ports?: Port[] };
  JobStatus?: { LastExecution?: string; NextExecution?: string; SkippedAt?: string };
  /** The rollback of its stack gave the job this spec, without running it. */
  RunSkipped?: boolean;
  /** Only in lists that were asked for it. */
  ServiceStatus?: { RunningTasks: number; DesiredTasks: number; CompletedTasks?: number };
}

export interface Revision {
  Revision: number;
  CreatedAt: string;
  Cause: string;
  /** The client that made it. Empty or missing: the cluster itself, or before release 0.3.0. */
  By?: string;
  /** Whether it has worked. Missing before release 0.9.0. */
  Proven?: boolean;
  Spec: ServiceSpec;
}

/** The tasks that a change would create, replace, move or stop. */
export interface Plan {
  Steps: {
    Action: "create" | "replace" | "move" | "stop" | "wait";
    Service: string;
    Slot: number;
    FromNode: string;
    ToNode: string;
    Reason?: string;
  }[];
  Counts: Record<string, number>;
  Warnings?: string[];
}

/** A local volume of a node. A size of -1 is unknown. */
export interface NodeVolume {
  Name: string;
  Size: number;
  Services: string[];
  Containers: string[];
}

/** One copy of a named volume. Without `IsMeasured`, size and time are the last ones known. */
export interface VolumeCopy extends NodeVolume {
  Node: string;
  NodeID: string;
  NodeState: string;
  State: string;
  ChangedAt: string | null;
  IsMeasured: boolean;
  RemovedServices: string[];
}

export interface StackSummary {
  Name: string;
  Services: number;
  Networks: number;
  Secrets: number;
  Configs: number;
  Source?: string;
  /** The source with the names of variables in place of their values. */
  Template?: string;
}

/** What a deployment would destroy or replace. The daemon refuses it unless the request has the ID. */
export interface Loss {
  ID: string;
  Kind: "file" | "variable" | "data";
  Subject: string;
  Text: string;
  /** How to deploy without this loss. */
  Keep?: string;
}

/** An object of a stack, and whether a deployment creates, updates, keeps or removes it. */
export interface StackPart {
  Kind: string;
  Action: "create" | "update" | "keep" | "remove";
  Name: string;
  Changed?: string[];
  /** `Changed` and `Name` in the words of the compose file. */
  Keys?: string[];
  Title?: string;
}

/** How far a deployment is with one service. */
export interface DeploymentStep {
  Name: string;
  Status?: string;
  IsReady?: boolean;
  /** It has not got its new spec, because it waits for other services. */
  IsHeld?: boolean;
}

export interface Deployment {
  Number: number;
  Author?: string;
  CreatedAt: string;
  FinishedAt?: string | null;
  By?: string;
  Message?: string;
  State: "running" | "succeeded" | "failed" | "overtaken";
  Verdict?: Verdict;
  /** It has changed only stopped services, which have not run since. */
  IsUntried?: boolean;
  Error?: string;
  /** The id of the task that made it fail. */
  FailedTask?: string;
  RollbackTo?: number;
  RolledBackBy?: number;
  Parts?: StackPart[];
  Services?: DeploymentStep[];
}

export interface History {
  /** Newest first. */
  Deployments: Deployment[];
  /** What was changed by hand since the last deployment. */
  Changes: StackPart[];
  /** The deployment that a plain rollback goes to; 0: none. */
  RollbackTo: number;
}

/** A secret or config, without its content. */
export interface StoredFile {
  ID: string;
  UpdatedAt: string;
  Spec: { Name: string; Labels?: Record<string, string> };
}

export interface FileVersion {
  ID: string;
  DataVersion: number;
  CreatedAt: string;
  Services: string[];
}

export interface Network {
  Id: string;
  Name: string;
  Ingress: boolean;
  Labels?: Record<string, string> | null;
  IPAM?: { Config?: { Subnet: string }[] | null };
}

export interface ContainerSummary {
  Id: string;
  Names: string[];
  Image: string;
  Created: number;
  State: string;
  Status: string;
  Labels: Record<string, string> | null;
  Ports: { IP?: string; PrivatePort: number; PublicPort?: number; Type: string }[] | null;
}

export interface ImageSummary {
  Id: string;
  RepoTags: string[] | null;
  Size: number;
  Created: number;
  Containers: number;
}

export interface VolumeHome {
  Volume: string;
  Service: string;
  ServiceID: string;
  Node: string;
  NodeID: string;
  NodeState: string;
  Policy: string;
  Copies: string[];
}

export interface Route {
  Name: string;
  Host: string;
  Port: number;
  Service: string;
  Tasks: number;
  Redirect?: string;
  Strips?: boolean;
  Options?: Record<string, string>;
  PasswordSecret?: string;
  TimeoutSeconds?: number;
  IsStopped?: boolean;
  MaintenancePage?: { Since: string; Allow: string[] };
  /** That of the last 5 minutes. Leaders before release 0.6.0 give none. */
  Traffic?: { Requests: number; Errors: number; LatencySeconds: number };
}

export interface RouteTraffic {
  Requests: number;
  Errors: number;
  LatencySeconds: number;
  History?: [at: string, requests: number, errors: number, waitedSeconds?: number][];
}

export interface Certificate {
  Host: string;
  State: "valid" | "ordering" | "failing" | "off" | "own";
  Reason: string;
  Secret: string;
  NotAfter: string | null;
  NextOrder: string | null;
}

/** The daemon leaves out empty fields of these objects. */
export interface BackupOverview {
  Address?: string;
  NextAt?: string;
  IsRecovering?: boolean;
  Covered?: Covered[];
  Uncovered?: { Name: string; Services: string[]; Reason: string }[];
  Note?: string;
}

export interface Covered {
  Name: string;
  Node?: string;
  Stack?: string;
  Status?: {
    MadeAt?: string;
    Size?: number;
    Warning?: string;
    Error?: string;
    CheckedAt?: string;
    CheckResult?: string;
    CheckError?: string;
  };
}

export type Verdict = "ready" | "waiting" | "failed" | "unverified";

/** A remembered value or a guess of a stack. `Service` is empty if it is about the whole stack. */
export interface StackDecision {
  Service: string;
  Kind: string;
  Subject: string;
  Value: string;
  Source: string;
  Override: string;
}
