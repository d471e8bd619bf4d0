"""Messages between the leader and a node about the node's local volumes.

    leader                                     agent
      VolumeRequest(action, name, …)  ──────►
                                      ◄──────  VolumeReply(copied_bytes), each second while copying
                                      ◄──────  VolumeReply(is_done) or VolumeReply(error)
                                      ◄──────  VolumesChanged, whenever a volume comes or goes,
                                               or gets another mark

To move a volume, the leader asks the old node to `offer` it, and the new node to `fetch` it. The
new node sends `GET /volumes/MOVE` to the old node's cluster listener, over mutual TLS.
"""

import msgspec

from common.model.host_paths import PathKind
from common.model.image import RegistryAuth
from common.model.node import VolumeInventory
from common.protocol.backups import BackupResult, BackupTask

PROGRESS_S = 1.0  # seconds between two replies of a node that copies a volume
MARKS_MAX = 200  # number of marks in one request

# Describe the volume `name`, or all volumes with files only on this node, except anonymous volumes
LIST = "list"
PULL = "pull"  # get `image`, if possible with the layers of node `peer` at `address`
OFFER = "offer"  # let node `peer` read the files of the volume `name`
FETCH = "fetch"  # copy the volume from node `peer` at `address`, and check the copy
PLACE = "place"  # turn the checked copy into the volume `name`
SET_ASIDE = "set-aside"  # rename the volume `name` to `new_name`
SWAP = "swap"  # rename the volume `name` to `old_name`, and the volume `new_name` to `name`
# Move `paths[0]` from the volume `new_name` into `name`; what it replaces goes into `old_name`
REPLACE_PATH = "replace-path"
DISCARD = "discard"  # remove the unfinished copy, and stop offering the volume to other nodes
REMOVE = "remove"  # remove the volume `name`, and the containers of ended tasks that have it
MARK = "mark"  # write `marks` next to the files of their volumes; missing volumes are skipped
BACKUPS = "backups"  # do the task `backup`; see `backups.py`
FIND_PATHS = "find-paths"  # say which of `paths` the node has
CANCEL = "cancel"  # stop working on the request with this id


class VolumeCopyMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """What the cluster knows of one copy of a volume. Its node stores this next to the files.

    So a node can protect the copy without a manager, and a restored cluster can tell newer files
    from older ones. A mark stays with the files when their volume is renamed.
    """

    # True: a service counts on these files, and no prune may take them. The node sets this itself
    # before a task first mounts the volume. Only the leader clears it, or sets the other fields.
    is_kept: bool = False
    volume: str = ""  # the name that the volume had when the leader wrote the mark
    key: str = ""  # `VolumeRecord.key`; generations are comparable only under one key
    node_id: str = ""  # the id that the node had then
    generation: int = 0  # of these files
    latest: int = 0  # the volume's generation at that time; if it is higher, the files are older
    # The node could not read the mark, so the fields above say nothing about the files
    is_unreadable: bool = False


class ReportedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A named volume of a node."""

    name: str
    is_plain: bool = True  # False: it has options or a driver, so its files may be anywhere
    stack: str = ""  # value of its label com.docker.stack.namespace
    mark: VolumeCopyMetadata | None = None
    backup: str = ""  # value of its label shoal.backup


class VolumeReport(msgspec.Struct, frozen=True, kw_only=True):
    """All named volumes of a node in its hello; later, only those that are new or have changed."""

    volumes: tuple[ReportedVolume, ...] = ()
    removed: tuple[str, ...] = ()


class ImagePull(msgspec.Struct, frozen=True, kw_only=True):
    """The image of a service that is about to follow its volume."""

    name: str
    auth: RegistryAuth | None = None
    stack: str = ""
    may_pull: bool = True  # False: only from other nodes


class VolumeRequest(msgspec.Struct, frozen=True, kw_only=True, tag="volume"):
    """Ask a node to do `action`.

    OFFER, FETCH, PLACE and DISCARD have the same `move_id` if they belong to the same move.
    """

    request_id: str
    action: str
    name: str = ""
    move_id: str = ""
    peer: str = ""  # id of the node that reads (OFFER) or has (FETCH) the files
    address: str = ""  # HOST:PORT of the cluster listener of `peer`
    new_name: str = ""
    old_name: str = ""
    marks: dict[str, VolumeCopyMetadata] = {}  # by the name of the volume
    backup: BackupTask | None = None
    image: ImagePull | None = None
    paths: tuple[str, ...] = ()
    is_patient: bool = False  # LIST: measure the volumes, however long that takes


class LocalVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A local volume, as its node describes it."""

    name: str
    size: int = -1  # size of the volume's files in bytes; -1: unknown
    allocated: int = 0  # bytes of their blocks, which is more for small files; 0: unknown
    changed_at: float = 0.0  # newest modification time of its files, since 1970; 0: unknown
    obstacle: str = ""  # why the files cannot be copied to another node; "": they can be copied
    # Names of containers that use the volume, without those of tasks
    containers: tuple[str, ...] = ()
    # Why a restore cannot replace the volume now; only set if the request has named the volume
    swap_obstacle: str = ""


class VolumeReply(msgspec.Struct, frozen=True, kw_only=True, tag="volume-is"):
    """The node's answer to a VolumeRequest. `error` says why the action failed."""

    request_id: str
    is_done: bool = False
    error: str = ""
    volumes: tuple[LocalVolume, ...] = ()
    free_bytes: int = 0  # free bytes on the disk with the node's volumes
    reserved_bytes: int = 0  # of these, what a restore leaves free
    copied_bytes: int = 0
    backup: BackupResult | None = None
    paths: dict[str, PathKind] = {}


class VolumesChanged(msgspec.Struct, frozen=True, kw_only=True, tag="volumes-changed"):
    """A change of the node's volumes since its hello, or since its last such message."""

    inventory: VolumeInventory | None = None  # not used
    report: VolumeReport | None = None
    # At the start of a session: the `move_id` of each copy that has not got its place yet
    copies: tuple[str, ...] = ()
