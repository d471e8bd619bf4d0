"""Decides which keys `shoal backup enable` uses. Does no I/O."""

import random

from cli.backups.recovery_kit import has_same_keys
from cli.client.errors import CliError
from common.model.backups import RecoveryKit, Repository
from common.state_backups.backup_key import new_backup_key


def choose_kit(
    address: str,
    file: str,
    in_file: RecoveryKit | None,
    in_cluster: RecoveryKit | None,
    rng: random.Random,
) -> RecoveryKit:
    """Return the kit for `address`, with new keys only if nobody has any. Raises CliError.

    The cluster's credentials come before those of the file, because they have worked.
    """
    if in_file is not None and in_file.repository.address != address:
        raise CliError(
            f"{file} is the kit of another address, and is not overwritten, because it may be all "
            "that opens the backups there. Give --kit another file"
        )
    if in_cluster is not None and in_cluster.repository.address == address:
        if in_file is not None and not has_same_keys(in_file, in_cluster):
            raise CliError(
                f"{file} has different keys than this cluster's backups, and is not overwritten. "
                "Give --kit another file, which then gets the right keys"
            )
        return in_cluster
    return in_file or RecoveryKit(
        repository=Repository(address=address, password=rng.randbytes(32).hex()),
        state_key=new_backup_key(rng),
    )
