// Shows the command that adds a machine to the cluster.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { get } from "../daemon/api";
import { ErrorText } from "./basics";
import { Dialog } from "./change";
import { useLoaded } from "./load";
import { Command } from "./remedy";

export function JoinDialog({ onClose }: { onClose(): void }): JSX.Element {
  const [role, setRole] = useState("Worker");
  const nodeId = useCluster().connection?.nodeId;
  const { data, error } = useLoaded(async () => {
    if (nodeId === undefined) return undefined;
    const [swarm, node] = await Promise.all([
      get<{ JoinTokens: Record<string, string> }>("/swarm"),
      get<{ ManagerStatus: { Addr: string } }>(`/nodes/${nodeId}`),
    ]);
    return { tokens: swarm.JoinTokens, address: node.ManagerStatus.Addr };
  }, [nodeId]);
  return (
    <Dialog title="Add a node" onClose={onClose}>
      <label>
        Role
        <select value={role} onChange={(event) => setRole(event.currentTarget.value)}>
          <option value="Worker">Worker: runs tasks</option>
          <option value="Manager">Manager: also stores the cluster's state</option>
        </select>
      </label>
      <ErrorText error={error} />
      {data !== undefined && (
        <>
          <p>Install Shoal on the machine, and run this there as root:</p>
          <p class="long">
            <Command text={`shoal swarm join --token ${data.tokens[role]} ${data.address}`} />
          </p>
          <p>Keep the token secret: anyone who has it can join.</p>
        </>
      )}
      <div class="buttons">
        <button type="button" onClick={onClose}>
          Close
        </button>
      </div>
    </Dialog>
  );
}
