"""Writes eBPF programs that choose a backend for TCP connections to virtual IPs (VIPs).

Makes no I/O.

When a process opens a connection, the kernel runs the `connect` hook before it looks for a route.
If the address is a VIP of a network that the process is on, the hook replaces the VIP by the
address of a backend. So no packet has to be rewritten. Otherwise, it changes nothing, and the
packets go through the nftables rules.

If the process asks for the address of the other side, the `getpeername` hook returns the VIP.

The programs use these maps. All addresses have 16 bytes; those of IPv4 are ::ffff:a.b.c.d.

    vips        VIP -> its network's VNI, number of its backends
    backends    VIP, index -> address
    reach       cookie of a network namespace, VNI of one of its networks (64 bits each) -> 1
    peers       socket -> the VIP that it was connected to, last 4 bytes of the backend's address
"""

from worker.ebpf.assembler import Names, assemble

_NAMES = {
    "ipv4": 4, "ipv6": 8, "ipv6_end": 16, "ipv6_last": 20, "protocol": 36, "socket": 64,
    "TCP": 6, "CREATE": 1,
}  # fmt: skip
"""Offsets in struct bpf_sock_addr, which programs are given in r1, and constants of the kernel."""

_CONNECT = """
    r6 = r1
    r1 = u32[r6+protocol]
    if r1 != TCP goto done
    {read}                          ; the address is at r10-24 now
    r1 = map vips                   ; is it a VIP?
    r2 = r10
    r2 += -24
    call map_lookup_elem
    if r0 == 0 goto done            ; no: other connections end here
    r7 = u32[r0+0]
    r8 = u32[r0+4]
    r1 = r6                         ; is the process on its network?
    call get_netns_cookie
    u64[r10-40] = r0
    u64[r10-32] = r7
    r1 = map reach
    r2 = r10
    r2 += -40
    call map_lookup_elem
    if r0 == 0 goto done
    call get_prandom_u32            ; draw one of its backends
    w0 %= w8
    u32[r10-8] = r0
    r1 = map backends               ; the key is the VIP and this index
    r2 = r10
    r2 += -24
    call map_lookup_elem
    if r0 == 0 goto done            ; a backend was removed in between
    r7 = u64[r0+0]
    r8 = u64[r0+8]
    r9 = r0                         ; Since Linux 6.1, the memory of a removed element may be
    r1 = map backends               ; used again at once, so check that this is still the same.
    r2 = r10
    r2 += -24
    call map_lookup_elem
    if r0 != r9 goto done
    r1 = map peers                  ; note the VIP for getpeername
    r2 = u64[r6+socket]
    r3 = 0
    r4 = CREATE
    call sk_storage_get
    if r0 == 0 goto done
    r1 = u64[r10-24]
    u64[r0+0] = r1
    r1 = u64[r10-16]
    u64[r0+8] = r1
    r1 = r8
    r1 >>= 32
    u32[r0+16] = r1
    {write}                         ; connect to the backend in r7 and r8
done:
    r0 = 1
    exit
"""

_GETPEERNAME = """
    r6 = r1
    r1 = map peers
    r2 = u64[r6+socket]
    r3 = 0
    r4 = 0
    call sk_storage_get
    if r0 == 0 goto done
    r1 = u32[r6+{last}]             ; the socket may have been connected again since
    r2 = u32[r0+16]
    if r1 != r2 goto done
    r7 = u64[r0+0]
    r8 = u64[r0+8]
    {write}                         ; tell the VIP in r7 and r8
done:
    r0 = 1
    exit
"""

_IPV4 = {
    "read": """
    r1 = u32[r6+ipv4]
    u64[r10-24] = 0
    u32[r10-16] = 0xffff0000
    u32[r10-12] = r1""",
    "write": """
    r8 >>= 32
    u32[r6+ipv4] = r8""",
    "last": "ipv4",
}
_IPV6 = {
    "read": """
    r1 = u64[r6+ipv6]
    u64[r10-24] = r1
    r1 = u64[r6+ipv6_end]
    u64[r10-16] = r1""",
    "write": """
    u64[r6+ipv6] = r7
    u64[r6+ipv6_end] = r8""",
    "last": "ipv6_last",
}


def assemble_connect_hook(maps: Names, *, ipv6: bool) -> bytes:
    """Return the eBPF program that the kernel runs at connect().

    `maps`: name -> descriptor. `ipv6`: for IPv6 sockets, which can also connect to IPv4 addresses.
    """
    return assemble(_CONNECT.format_map(_IPV6 if ipv6 else _IPV4), _NAMES | maps)


def assemble_getpeername_hook(maps: Names, *, ipv6: bool) -> bytes:
    return assemble(_GETPEERNAME.format_map(_IPV6 if ipv6 else _IPV4), _NAMES | maps)
