"""Backs up the volumes of services, by jobs that the user names.

Start with `backup_jobs.py`. Shoal decides when and where a job runs; the job's image does the
copying.
"""
