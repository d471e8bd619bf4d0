"""Tests roles and the audit log on lab machines."""
