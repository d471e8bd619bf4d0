"""Interfaces through which the container engine uses images and networks."""

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

from common.model.image import ImageConfig
from worker.network.model import Attachment, Sandbox, SandboxSpec


class Image(Protocol):
    """The parts of an image that the engine uses."""

    @property
    def id(self) -> str: ...

    @property
    def config(self) -> ImageConfig: ...


class Images(Protocol):
    def get(self, ref: str) -> Image:
        """Return an image by its name, digest or id. Raises NotFound, Invalid."""
        ...

    def list(self) -> Sequence[Image]: ...

    def lower_dirs(self, image_id: str) -> tuple[Path, ...]:
        """Return the directories of an image's unpacked layers, topmost first. Raises NotFound."""
        ...


class Networks(Protocol):
    async def open_sandbox(
        self, spec: SandboxSpec, early: Callable[[Sandbox], Awaitable[None]] | None = None
    ) -> Sandbox:
        """Create the network sandbox of a container.

        `early` can be awaited before the sandbox is complete, as soon as processes can enter the
        sandbox.
        """
        ...

    async def dry_run_sandbox(self, spec: SandboxSpec) -> None:
        """Raise Invalid or PortTaken if `open_sandbox` would. Nothing of the sandbox remains."""
        ...

    async def close_sandbox(self, id: str) -> None:
        """Remove a network sandbox. Safe to repeat."""
        ...

    async def mark_sandbox_shared(self, sandbox_id: str) -> None:
        """Record that another container will use a network sandbox, if the sandbox exists."""
        ...

    async def set_attachments(
        self, sandbox_id: str, attachments: tuple[Attachment, ...]
    ) -> Sandbox:
        """Connect a network sandbox to exactly these networks.

        Raises Invalid, Forbidden, NotFound, NotSupported, Conflict, Unavailable.
        """
        ...

    async def renew_resolv_conf(self, sandbox_id: str, write: Callable[[str, str], None]) -> None:
        """Call `write(old, new)` in a thread if a sandbox's resolv.conf should change."""
        ...

    async def rename_sandbox(self, sandbox_id: str, name: str) -> None:
        """Change the container's name in a network sandbox, if the sandbox exists."""
        ...

    @property
    def in_cluster(self) -> bool:
        """Whether this node is in a cluster, which may have more networks."""
        ...

    def check_address(self, network_id: str, address: str) -> None:
        """Check that a container can have `address` on a network. Raises Invalid, NotFound."""
        ...

    def sandboxes(self) -> dict[str, Sandbox]: ...

    def inspect(self, name: str) -> dict[str, Any]:
        """Return a network of this node in the form of Docker's API. Raises NotFound."""
        ...
