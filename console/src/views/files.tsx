// Lists secrets and configs with the services that use them, and stores new versions. Values are never shown.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { byName } from "../cluster";
import { get, post, remove } from "../daemon/api";
import type { FileVersion, StoredFile } from "../daemon/types";
import { Ago, Empty, ErrorText } from "../parts/basics";
import { ChangeDialog, Dialog } from "../parts/change";
import { messageOf, useLoaded } from "../parts/load";
import { NO_STACK, stackOf, useRights } from "../rights";
import { hrefOf } from "../route";

type Kind = "secret" | "config";

export function Files(): JSX.Element {
  return (
    <>
      <FileList kind="secret" title="Secrets" />
      <FileList kind="config" title="Configs" />
    </>
  );
}

function FileList({ kind, title }: { kind: Kind; title: string }): JSX.Element {
  const { data, error, reload } = useLoaded(() => get<StoredFile[]>(`/${kind}s`), [kind]);
  const { may } = useRights();
  const [editing, setEditing] = useState<string>(); // name of the edited secret or config; "": a new one
  const [removing, setRemoving] = useState<StoredFile>();
  const files = byName((data ?? []).map((file) => ({ ...file, Name: file.Spec.Name })));
  return (
    <section>
      <header class="head">
        <h1>{title}</h1>
        {may("deploy", NO_STACK) && (
          <button type="button" onClick={() => setEditing("")}>
            New {kind}
          </button>
        )}
      </header>
      <ErrorText error={error} />
      {data !== undefined && files.length === 0 && <Empty>There are no {kind}s yet.</Empty>}
      {files.map((file) => (
        <details key={file.ID} class="file">
          <summary>
            <b>{file.Name}</b> <Ago at={file.UpdatedAt} />
          </summary>
          <Versions kind={kind} file={file} />
          {may("deploy", stackOf(file.Spec.Labels)) && (
            <div class="buttons">
              <button type="button" onClick={() => setEditing(file.Name)}>
                New version
              </button>
              <button type="button" class="danger" onClick={() => setRemoving(file)}>
                Remove
              </button>
            </div>
          )}
        </details>
      ))}
      {editing !== undefined && (
        <NewVersion
          kind={kind}
          name={editing}
          onClose={() => {
            setEditing(undefined);
            reload();
          }}
        />
      )}
      {removing !== undefined && (
        <ChangeDialog
          title={`Remove ${kind} ${removing.Spec.Name}?`}
          action="Remove"
          isDangerous
          apply={() => remove(`/${kind}s/${removing.ID}`)}
          onClose={() => {
            setRemoving(undefined);
            reload();
          }}
        >
          <p>Its content cannot be recovered.</p>
        </ChangeDialog>
      )}
    </section>
  );
}

function Versions({ kind, file }: { kind: Kind; file: StoredFile }): JSX.Element {
  const { data, error } = useLoaded(
    () => get<FileVersion[]>(`/${kind}s/${file.ID}/versions`),
    [file.ID, file.UpdatedAt],
  );
  return (
    <>
      <ErrorText error={error} />
      <ul class="plan">
        {(data ?? []).map((version) => (
          <li key={version.ID}>
            version {version.DataVersion} <Ago at={version.CreatedAt} />
            {", used by "}
            {version.Services.length === 0 && "no service"}
            {version.Services.map((service) => (
              <a key={service} href={hrefOf("services", service)}>
                {service}{" "}
              </a>
            ))}
          </li>
        ))}
      </ul>
    </>
  );
}

/** Encode text as base64, as the API expects the content of secrets and configs. */
const encoded = (text: string): string =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

function NewVersion(props: { kind: Kind; name: string; onClose(): void }): JSX.Element {
  const { kind, name, onClose } = props;
  const [chosen, setChosen] = useState(name);
  const [content, setContent] = useState("");
  const [error, setError] = useState("");
  const isNew = name === "";

  async function send(event: Event): Promise<void> {
    event.preventDefault();
    try {
      const Data = encoded(content);
      if (isNew) await post(`/${kind}s/create`, { Name: chosen, Data });
      else await post(`/${kind}s/${encodeURIComponent(name)}/versions`, { Data });
      onClose();
    } catch (problem) {
      setError(messageOf(problem));
    }
  }

  return (
    <Dialog title={isNew ? `New ${kind}` : `New version of ${name}`} onClose={onClose}>
      <form onSubmit={(event) => void send(event)}>
        {isNew && (
          <label>
            Name
            <input
              required
              autofocus
              value={chosen}
              onInput={(event) => setChosen(event.currentTarget.value)}
            />
          </label>
        )}
        <label>
          Content
          <textarea
            required
            rows={6}
            spellcheck={false}
            autocomplete="off"
            value={content}
            onInput={(event) => setContent(event.currentTarget.value)}
          />
        </label>
        {!isNew && <p>Services that use it are updated, task by task.</p>}
        <ErrorText error={error} />
        <div class="buttons">
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          <button class="main">Save</button>
        </div>
      </form>
    </Dialog>
  );
}
