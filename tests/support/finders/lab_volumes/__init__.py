"""The step `volumes` of `make chaos`: random commands about volumes, and the promise they keep.

A task starts without acknowledged files, or beside another writer, only if a command said so
beforehand, or the user chose it. While files are split, stale or lost, `shoal why` says so.

The judge knows only what writers report, what is on the disks, the services' specs, and what
commands print. It never reads what the cluster has stored about a volume.
"""
