"""Commands for volumes, on one node and across the cluster."""
