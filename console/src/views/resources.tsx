// Lists networks and images, with the services that use them.

import { Fragment, type JSX } from "preact";
import { useState } from "preact/hooks";
import { byName, useCluster } from "../cluster";
import { filters, get, post, remove } from "../daemon/api";
import type { ImageSummary, Network, Service } from "../daemon/types";
import { Ago, ErrorText, State } from "../parts/basics";
import { ChangeDialog } from "../parts/change";
import { bytes, counted, shortImage } from "../parts/format";
import { useLoaded } from "../parts/load";
import { NewNetwork } from "../parts/new_network";
import { Table } from "../parts/table";
import { NO_STACK, stackOf, useRights } from "../rights";
import { hrefOf } from "../route";

export function Resources(): JSX.Element {
  const { services } = useCluster();
  const { may } = useRights();
  const { data, error } = useLoaded(() => get<Service[]>("/services"), [services.size]);
  return (
    <>
      <ErrorText error={error} />
      <Networks services={data ?? []} />
      <ServiceImages services={data ?? []} />
      {may("admin") && <NodeImages />}
    </>
  );
}

const namesOf = (services: Service[]): string => services.map(({ Spec }) => Spec.Name).join(" ");

function Users({ services }: { services: Service[] }): JSX.Element {
  return (
    <>
      {services.length === 0 && "no service"}
      {services.map(({ ID, Spec }) => (
        <Fragment key={ID}>
          <a href={hrefOf("services", Spec.Name)}>{Spec.Name}</a>{" "}
        </Fragment>
      ))}
    </>
  );
}

function Networks({ services }: { services: Service[] }): JSX.Element {
  const { data, error, reload } = useLoaded(
    () => get<Network[]>("/networks", { filters: filters({ scope: ["swarm"] }) }),
    [services],
  );
  const { may } = useRights();
  const [removing, setRemoving] = useState<Network>();
  const [isCreating, setCreating] = useState(false);
  const usersOf = (network: Network): Service[] =>
    services.filter(({ Spec }) =>
      Spec.TaskTemplate.Networks?.some(({ Target }) => Target === network.Id || Target === network.Name),
    );
  return (
    <section>
      <header class="head">
        <h1>Networks</h1>
        {may("deploy", NO_STACK) && (
          <button type="button" onClick={() => setCreating(true)}>
            New network
          </button>
        )}
      </header>
      {isCreating && (
        <NewNetwork
          onClose={() => {
            setCreating(false);
            reload();
          }}
        />
      )}
      <ErrorText error={error} />
      {data !== undefined && (
        <Table
          name="networks"
          rows={byName(data)}
          keyOf={(network) => network.Id}
          empty="There are no cluster networks yet."
          columns={[
            { title: "Network", value: (network) => network.Name },
            {
              title: "Subnets",
              value: (network) => (network.IPAM?.Config ?? []).map(({ Subnet }) => Subnet).join(", "),
              isWide: true,
            },
            {
              title: "Used by",
              value: (network) => namesOf(usersOf(network)),
              cell: (network) => (network.Ingress ? "published ports" : <Users services={usersOf(network)} />),
            },
            {
              title: "",
              cell: (network) =>
                !network.Ingress &&
                may("deploy", stackOf(network.Labels)) &&
                usersOf(network).length === 0 && (
                  <button type="button" class="danger" onClick={() => setRemoving(network)}>
                    Remove
                  </button>
                ),
            },
          ]}
        />
      )}
      {removing !== undefined && (
        <ChangeDialog
          title={`Remove network ${removing.Name}?`}
          action="Remove"
          isDangerous
          apply={() => remove(`/networks/${removing.Id}`)}
          onClose={() => {
            setRemoving(undefined);
            reload();
          }}
        />
      )}
    </section>
  );
}

interface Found {
  digest: string;
  error: string;
}

/** Lists the service images, and whether the registry has a newer image for their tags. */
function ServiceImages({ services }: { services: Service[] }): JSX.Element | null {
  const mayLook = useRights().may("deploy");
  const [found, setFound] = useState<Record<string, Found>>({});
  const [isBusy, setBusy] = useState(false);
  const users = new Map<string, Service[]>();
  for (const service of services) {
    const image = service.Spec.TaskTemplate.ContainerSpec?.Image;
    if (image !== undefined) users.set(image, [...(users.get(image) ?? []), service]);
  }
  if (users.size === 0) return null;

  async function look(): Promise<void> {
    setBusy(true);
    for (const image of users.keys()) {
      const tag = image.replace(/@.*/, "");
      let answer: Found;
      try {
        const { Descriptor } = await get<{ Descriptor: { digest: string } }>(
          `/distribution/${tag}/json`,
        );
        answer = { digest: Descriptor.digest, error: "" };
      } catch (error) {
        answer = { digest: "", error: (error as Error).message };
      }
      setFound((before) => ({ ...before, [image]: answer }));
    }
    setBusy(false);
  }

  return (
    <section>
      <header class="head">
        <h1>Service images</h1>
        {mayLook && (
          <button type="button" disabled={isBusy} onClick={() => void look()}>
            Check for updates
          </button>
        )}
      </header>
      <Table
        name="service images"
        rows={[...users]}
        keyOf={([image]) => image}
        empty=""
        columns={[
          { title: "Image", value: ([image]) => shortImage(image) },
          { title: "Used by", value: ([, own]) => namesOf(own), cell: ([, own]) => <Users services={own} /> },
          { title: mayLook ? "Newest" : "", cell: ([image]) => <Newest image={image} found={found[image]} /> },
        ]}
      />
    </section>
  );
}

function Newest({ image, found }: { image: string; found: Found | undefined }): JSX.Element | null {
  if (found === undefined) return null;
  if (found.error !== "") return <small class="long">{found.error}</small>;
  if (!image.includes("@")) return <small>not pinned to a digest</small>;
  return image.endsWith(found.digest) ? (
    <State name="ready">yes</State>
  ) : (
    <State name="updating">update available</State>
  );
}

/** Lists the images on the node that the console is connected to. */
function NodeImages(): JSX.Element {
  const { data, error, reload } = useLoaded(() => get<ImageSummary[]>("/images/json"), []);
  const { connection } = useCluster();
  const [isPruning, setPruning] = useState(false);
  const images = [...(data ?? [])].sort((a, b) => b.Size - a.Size);
  const unused = images.filter((image) => image.Containers <= 0);
  return (
    <section>
      <header class="head">
        <h1>Images on {connection?.node ?? "this node"}</h1>
        <button type="button" disabled={unused.length === 0} onClick={() => setPruning(true)}>
          Remove unused images
        </button>
      </header>
      <ErrorText error={error} />
      {data !== undefined && (
        <Table
          name="images"
          rows={images}
          keyOf={(image) => image.Id}
          empty="There are no images."
          columns={[
            { title: "Image", value: nameOf },
            { title: "Size", value: (image) => image.Size, cell: (image) => bytes(image.Size) },
            { title: "Containers", value: (image) => Math.max(image.Containers, 0) },
            {
              title: "Created",
              value: (image) => -image.Created,
              cell: (image) => <Ago at={new Date(image.Created * 1000).toISOString()} />,
              isWide: true,
            },
          ]}
        />
      )}
      {isPruning && (
        <ChangeDialog
          title={`Remove ${counted(unused.length, "unused image")}?`}
          action="Remove"
          isDangerous
          apply={() =>
            post("/images/prune", undefined, { filters: filters({ dangling: ["false"] }) })
          }
          onClose={() => {
            setPruning(false);
            reload();
          }}
        >
          <ul class="plan">
            {unused.map((image) => (
              <li key={image.Id}>
                {nameOf(image)} <small>{bytes(image.Size)}</small>
              </li>
            ))}
          </ul>
        </ChangeDialog>
      )}
    </section>
  );
}

const nameOf = (image: ImageSummary): string =>
  image.RepoTags?.map(shortImage).join(", ") || image.Id.replace("sha256:", "").slice(0, 12);
