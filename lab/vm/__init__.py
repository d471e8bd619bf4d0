"""One virtual machine in QEMU, and its disk: `python -m lab.vm`."""
