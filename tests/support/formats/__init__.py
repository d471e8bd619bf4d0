"""Describes and writes what each release stores and sends."""
