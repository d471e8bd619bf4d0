"""The files that an image has in a kept anonymous volume.

They follow the image by the rules, and with the record, of `worker/volumes/project_files`.
"""
