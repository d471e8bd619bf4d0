"""A cluster of virtual machines, and the test that `make vms` plays on it: `python -m lab.vms`."""
