"""Defines the contents of `index.json`, the store's list of images."""

import msgspec


class Layer(msgspec.Struct, frozen=True, kw_only=True):
    """A layer of an image. `blob` is the digest of its file, `diff_id` that of the unpacked tar."""

    blob: str
    diff_id: str
    blob_size: int
    media_type: str = ""


class ImageRecord(msgspec.Struct, frozen=True, kw_only=True):
    """An image in the index."""

    id: str
    layers: tuple[Layer, ...]
    # Digests of the image's manifests, and of indexes that contain them.
    manifests: tuple[str, ...] = ()
    size: int = 0  # total size of its unpacked files, in bytes
    # When the image last got a tag on this node, in seconds since 1970; 0 if unknown.
    tagged: float = 0.0
    # Whether the image can be pulled again: it was pulled, and never got a name in another way.
    pulled: bool = False
    loaded: bool = False  # whether the image came only from archives, by `docker load`
    # id of the base image, if this image was committed from a container on this node
    parent: str = ""
    # For an image that came only with a login: the users (stacks, and tenants of the builder) whose
    # logins its registry has accepted. None: the image is open to all.
    users: tuple[str, ...] | None = None

    def is_accessible_to(self, *users: str) -> bool:
        """Whether one of `users` may use the image without asking its registry."""
        return self.users is None or any(user in self.users for user in users)


class StoreIndex(msgspec.Struct, frozen=True, kw_only=True):
    """All images and their names.

    `tags` and `digests` map a name (`Reference.full_name`) to an image id.
    """

    images: dict[str, ImageRecord] = {}
    tags: dict[str, str] = {}
    digests: dict[str, str] = {}
    # Tag -> digest of the index that its build wrote, or "" if that was for one platform. Two
    # builds can give the same image for this node's platform, and different ones for others.
    built: dict[str, str] = {}

    @property
    def referenced_blobs(self) -> set[str]:
        """The digests of all blobs that images need."""
        found = set(self.images)
        for record in self.images.values():
            found.update(layer.blob for layer in record.layers)
            found.update(record.manifests)
        return found

    @property
    def referenced_layers(self) -> set[str]:
        """The diff ids of all layers that images need."""
        return {layer.diff_id for record in self.images.values() for layer in record.layers}
