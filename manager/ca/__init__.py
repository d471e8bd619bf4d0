"""The cluster's certificate authority (CA), which gives each node its identity and role.

Start with `authority.py`. A join token admits a new node; root rotation replaces the CA's
certificate while the cluster runs.
"""
