"""A backup file of a cluster's state, and its key."""

import random

from common.state_backups.backup_file import BackupSummary, encode_backup
from common.state_backups.backup_key import new_backup_key, parse_backup_key

KEY = new_backup_key(random.Random(1))
SUMMARY = BackupSummary(
    cluster_id="c1", made_at="2026-01-02T03:04:05+00:00", release="0.2.0", node_id="n1",
    hostname="m1", index=7, term=2, is_current=True, objects={"service": 2, "node": 1},
)  # fmt: skip
FILE = b"".join(encode_backup(parse_backup_key(KEY), SUMMARY, [b"state"]))
