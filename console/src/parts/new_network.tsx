// Creates an overlay network.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { post } from "../daemon/api";
import { ErrorText } from "./basics";
import { Dialog } from "./change";
import { messageOf } from "./load";

const CHOICES = {
  encrypted: "Encrypt the traffic between nodes",
  attachable: "Allow standalone containers to attach",
  internal: "Do not route traffic out of this network",
};

export function NewNetwork({ onClose }: { onClose(): void }): JSX.Element {
  const [error, setError] = useState("");

  async function send(form: FormData): Promise<void> {
    const subnet = String(form.get("subnet")).trim();
    try {
      await post("/networks/create", {
        Name: String(form.get("name")).trim(),
        Driver: "overlay",
        Attachable: form.has("attachable"),
        Internal: form.has("internal"),
        Options: form.has("encrypted") ? { encrypted: "" } : {},
        IPAM: { Config: subnet === "" ? [] : [{ Subnet: subnet }] },
      });
      onClose();
    } catch (problem) {
      setError(messageOf(problem));
    }
  }

  return (
    <Dialog title="New overlay network" onClose={onClose}>
      <form
        onSubmit={(event) => {
          event.preventDefault();
          void send(new FormData(event.currentTarget));
        }}
      >
        <label>
          Name
          <input name="name" required autofocus />
        </label>
        <label>
          Subnet
          <input name="subnet" placeholder="such as 10.9.0.0/24; empty: a free one" />
        </label>
        {Object.entries(CHOICES).map(([name, text]) => (
          <label key={name} class="check">
            <input type="checkbox" name={name} />
            {text}
          </label>
        ))}
        <ErrorText error={error} />
        <div class="buttons">
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          <button class="main">Create</button>
        </div>
      </form>
    </Dialog>
  );
}
