"""Changes that take many looks. Each look finds the next step from the API and from what the nodes
say, so an operator may be killed anywhere.

* `look.py`: what one look knows, and what it found
* `steps.py`: how far the objects follow the resource in this look
* `upgrade.py`: which role gets a new image when, and which images are refused
* `trial.py`: the pod that tells an image's release
* `scaling.py`: members are let in and taken out, before their pods go
* `layout.py`: a new resource on old volumes starts from the members that they have
* `restore.py`: whether `spec.restoreFrom` restored the cluster
* `healing.py`: replaces the volumes of machines that are gone
* `machines.py`: the evidence that a machine is gone
* `tokens.py`: tokens from other people's Secrets
"""
