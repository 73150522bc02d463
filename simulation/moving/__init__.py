"""The simulation of partition moves between queue nodes, under faults.

It runs the real services on the simulated network, disks and clocks. Run seeds with `python -m
simulation --moving`.

* `loop.py`: an asyncio event loop in simulated time, one per process.
* `ports.py`: the simulated consensus and transport that the services use.
* `lock_nodes.py`: the cluster metadata, served by lagging lock nodes.
* `node.py`: a simulated queue node.
* `world.py`: one run, in which nodes are added, removed, wiped and replaced under load.
"""
