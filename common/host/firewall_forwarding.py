"""Returns the `nft` commands that make a machine's firewall accept the packets of containers."""

from collections.abc import Mapping

# The names of Shoal's own network interfaces begin with "shoal". The names of users' bridges begin
# with "br-", unless the user chose another name.
_LINKS = ("shoal", "br-")
_NONE: Mapping[str, bool] = {}


def nft_commands(place: str, chain: str, bridges: Mapping[str, bool] = _NONE) -> tuple[str, ...]:
    """Return the commands that add missing rules to a chain which drops forwarded packets.

    `place`: the chain's address family, table and name. `chain`: the chain as `nft` lists it.
    `bridges`: the bridges of users' networks, and whether each is open to other machines.
    """
    named = sorted(name for name in bridges if not name.startswith(_LINKS))
    rules = [
        rule
        for link in (*(f"{beginning}*" for beginning in _LINKS), *named)
        for rule in (
            f'iifname "{link}" accept',
            f'oifname "{link}" ct state established,related accept',
            f'oifname "{link}" ct status dnat accept',
        )
    ]
    rules += [f'oifname "{link}" accept' for link in sorted(bridges) if bridges[link]]
    return tuple(f"nft insert rule {place} '{rule}'" for rule in rules if rule not in chain)
