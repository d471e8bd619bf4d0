"""Makes volumes with the files of an image."""

import os

from common.disk import atomic_files
from worker.volumes.image_files.image_file_sync import populate
from worker.volumes.populate_from_image import copy_up


def skip_syncs(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(atomic_files, "sync_file_system", lambda _: None)


def make_volume(directory, image, *, has_record=True):
    data = directory / "_data"
    data.mkdir(parents=True)
    if has_record:
        populate(data, image, is_in_use=False)
    else:
        copy_up(image.layers, image.path, data)
    return data
