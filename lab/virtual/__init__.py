"""Virtual machines in QEMU, for `python -m lab.vm` and `python -m lab.vms`."""
