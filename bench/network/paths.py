"""Compares throughput, connection rate and latency of network paths with those of a direct path."""

from contextlib import AsyncExitStack

from bench.network.compare import PORT, SINK, Size, Way, compare, server
from bench.network.peers import PROXY_PORT, PROXY_SINK, haproxy
from bench.network.report import Report
from bench.network.testbed import Rig, service_of
from bench.network.tools import Place
from common.protocol.endpoint_table import PublishedPort

VIP = "10.0.0.2"
OTHER_VIP = "10.0.0.3"


async def overlay(rig: Rig, size: Size, report: Report) -> None:
    """Compare the overlay between two machines with the machines' own network."""
    first, second = rig.nodes[:2]
    near, far = await rig.box(first, "10.0.1.1"), await rig.box(second, "10.0.1.2")
    ways = {"bare": Way(first.netns, second.ip), "overlay": Way(near.netns, far.address)}
    report.title("Overlay between two machines; bare: between the machines themselves")
    async with server(second.netns, far.netns) as pid:
        kinds = {"pour": {"overlay": 0.80}, "rate": {}, "turn": {}}
        await compare(ways, kinds, size, [pid], report)
    await rig.close(near)
    await rig.close(far)


async def vip(rig: Rig, size: Size, report: Report, proxy: bool) -> None:
    """Compare two paths to a sandbox: through its service's VIP, and through its own address.

    `proxy` adds a path through HAProxy in the client's sandbox.
    """
    first, second = rig.nodes[:2]
    near, far = await rig.box(first, "10.0.1.1"), await rig.box(second, "10.0.1.2", "web")
    await rig.put(service_of("web", VIP))
    ways = {"direct": Way(near.netns, far.address), "VIP": Way(near.netns, VIP)}
    how = "at connect()" if first.networks.uses_ebpf_balancer else "by nftables"
    report.title(f"Virtual IP {how}; direct: by the task's address")
    async with AsyncExitStack() as stack:
        pids = [await stack.enter_async_context(server(far.netns))]
        if proxy:
            pids.append(await stack.enter_async_context(haproxy(Place(near.netns), far.address)))
            ways["HAProxy"] = Way(near.netns, "127.0.0.1", PROXY_PORT, PROXY_SINK)
        kinds = {"pour": {"VIP": 0.97}, "rate": {"VIP": 0.95}}
        await compare(ways, kinds, size, pids, report)
    await rig.remove(service_of("web", VIP))
    await rig.close(near)
    await rig.close(far)


async def balancers(rig: Rig, size: Size, report: Report) -> None:
    """Compare virtual IPs that nftables translates with those that the eBPF program replaces.

    Each of two nodes has a client and a task. The second has no daemon, and so no eBPF program.
    """
    first, second = rig.nodes[:2]
    if not first.networks.uses_ebpf_balancer:
        report.title("Load balancers: not compared, because this kernel takes no eBPF balancer")
        return
    by_ebpf = await rig.box(first, "10.0.1.1")
    by_nftables = await rig.box(second, "10.0.1.2")
    web = await rig.box(first, "10.0.1.3", "web")
    api = await rig.box(second, "10.0.1.4", "api")
    await rig.put(service_of("web", VIP), service_of("api", OTHER_VIP))
    places = {
        "the same node": {
            "eBPF": Way(by_ebpf.netns, VIP),
            "nftables": Way(by_nftables.netns, OTHER_VIP),
        },
        "another node": {
            "eBPF": Way(by_ebpf.netns, OTHER_VIP),
            "nftables": Way(by_nftables.netns, VIP),
        },
    }
    async with rig.without_daemon(second), server(web.netns, api.netns) as pid:
        for place, ways in places.items():
            report.title(f"Load balancers, with the task on {place}")
            await compare(ways, {"pour": {}, "rate": {}, "turn": {}}, size, [pid], report)


async def ingress(rig: Rig, size: Size, report: Report, proxy: bool) -> None:
    """Measure a published port from outside, on the node with the task and on another node.

    These paths are compared with `direct`, a server in the namespace of the node with the task.
    They are measured for a task without and a task with an overlay network. An overlay adds load
    balancing to the task's sandbox, so the kernel tracks all connections there. `proxy` adds
    HAProxy on both nodes.
    """
    first, second = rig.nodes[:2]
    plain = await rig.plain(first)
    box = await rig.box(first, "10.0.1.1", "web")
    services = service_of("plain", "", *_ports(8080)), service_of("web", VIP, *_ports(8090))
    await rig.put(*services)
    await rig.publish("plain", first, plain)
    await rig.publish("web", first, box.sandbox)
    ways = {"direct": Way(rig.client, first.ip)}
    for name, node in (("entry", first), ("remote", second)):
        ways[name] = Way(rig.client, node.ip, 8080, 8081)
        ways[f"{name}, overlay too"] = Way(rig.client, node.ip, 8090, 8091)
    report.title("A published port; entry: of the task's node, remote: of another node")
    async with AsyncExitStack() as stack:
        listening = server(first.netns, plain.netns, box.netns)
        pids = [await stack.enter_async_context(listening)]
        if proxy:
            for node, name in ((first, "HAProxy, entry"), (second, "HAProxy, remote")):
                inner = haproxy(Place(node.netns), plain.node_address)
                pids.append(await stack.enter_async_context(inner))
                ways[name] = Way(rig.client, node.ip, PROXY_PORT, PROXY_SINK)
        goals = {
            name: 0.85 if name.startswith("entry") else 0.50
            for name in ways
            if name.startswith(("entry", "remote"))
        }
        await compare(ways, {"pour": goals, "rate": goals}, size, pids, report)
    await rig.remove(*services)
    await rig.close(box)
    await first.networks.close_sandbox(plain.id)


def _ports(first: int) -> tuple[PublishedPort, ...]:
    """Return two successive published ports that lead to the ports of the server."""
    return tuple(
        PublishedPort(protocol="tcp", published=first + place, target=target)
        for place, target in enumerate((PORT, SINK))
    )
