"""Knows which images a CPU can run, with the same rules as containerd. Does no I/O.

An architecture can have several names, and versions that are called variants: `arm` v5 to v8,
`amd64` v1 to v4. A CPU runs images for its own variant and for earlier variants. All CPUs of the
architectures `amd64` and `arm64` count as able to run 32-bit programs, too.
"""

_SAME = {
    "x86_64": ("amd64", ""),
    "x86-64": ("amd64", ""),
    "i386": ("386", ""),
    "i486": ("386", ""),
    "i586": ("386", ""),
    "i686": ("386", ""),
    "aarch64": ("arm64", ""),
    "aarch64_be": ("arm64be", ""),
    "armel": ("arm", "v6"),
    "armhf": ("arm", "v7"),
    "armv5tel": ("arm", "v5"),
    "armv5tejl": ("arm", "v5"),
    "armv6l": ("arm", "v6"),
    "armv7l": ("arm", "v7"),
    "armv8l": ("arm", "v8"),
    "loongarch64": ("loong64", ""),
}
_FIRST = {"amd64": "v1", "arm64": "v8"}  # default variants, which are usually not written
_ARM_DEFAULT = "v7"


def normalize_architecture(architecture: str, variant: str = "") -> tuple[str, str]:
    """Return an architecture and its variant, with the names that images use.

    `v1` of amd64 and `v8` of arm64 become "", because most images do not name these variants.
    """
    architecture, variant = architecture.lower(), variant.lower()
    architecture, known = _SAME.get(architecture, (architecture, ""))
    variant = variant or known
    if variant.isdecimal():
        variant = f"v{variant}"
    return architecture, "" if variant == _FIRST.get(architecture) else variant


def compatible_architectures(architecture: str, variant: str = "") -> list[tuple[str, str]]:
    """Return the normalized architectures and variants that a CPU can run, best first."""
    architecture, variant = normalize_architecture(architecture, variant)
    if architecture == "arm":
        number = _number(variant or _ARM_DEFAULT)
        found = [("arm", f"v{each}") for each in range(number, 4, -1)] or [("arm", variant)]
        place = next((at for at, one in enumerate(found) if one[1] == _ARM_DEFAULT), None)
        if place is not None:  # an image without a variant is for ARM v7
            found.insert(place + 1, ("arm", ""))
        return found
    if architecture == "amd64":
        numbers = range(_number(variant), 1, -1)
        return [*(("amd64", f"v{each}") for each in numbers), ("amd64", ""), ("386", "")]
    if architecture == "arm64":
        own = [("arm64", variant)] if variant else []
        return [*own, ("arm64", ""), *compatible_architectures("arm", "v8")]
    return list(dict.fromkeys([(architecture, variant), (architecture, "")]))


def _number(variant: str) -> int:
    digits = variant.removeprefix("v")
    return int(digits) if digits.isdecimal() and len(digits) < 3 else 0
