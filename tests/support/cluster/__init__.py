"""Runs real daemons and the real command in one process, in virtual time, without root.

Only what a daemon gets from its machine is simulated. See docs/development/simulation.md.

    cluster.py          the fixture: forms a cluster, runs commands, and shows what runs
    machine.py          one machine, its daemon, and their faults
    command.py          runs `shoal` in step with the event loop
    daemon_process.py   lets one daemon hang or die while the others run
    network.py          TCP between machines
    overlay.py          takes the place of a node's network controller
    shim.py             the processes of containers
    registry.py         images, and how their programs behave
    image_layers.py     merges the layers of an image without a mount
    queries.py          finds nodes, tasks and processes by name
    visitors.py         answers at published ports, and says which services serve
    proxy.py            answers at routes: `cluster.proxies.visit(HOST)`
    haproxy.py          the maps and servers of one proxy
    state_backups.py    backs up the state, and restores it after the loss of the manager
    backup_repository.py  takes the place of restic, for the tests that create one
    stand_ins.py        puts all these in place of the kernel, the clock and child processes
"""
