"""Changes that take several reconciles, such as upgrades and scaling.

Each reconcile derives the next step from the Kubernetes API and the nodes' responses, so the
operator may crash at any point.

Where a change has two modules, the first decides without I/O, and the second acts.

* Shared: `context.py` has the inputs of all steps, and `view.py` what DSSQueues and DSSUsers see.
* Versions and size: `stages.py` combines `upgrade.py`, `trial.py` and `scaling.py`. Start reading
  here. `layout.py` checks a new cluster against the data on existing volumes.
* `support.py` refuses a cluster that is too old for this operator.
* Restarts: `rollout.py` and `roller.py`. `inplace.py` applies what needs no restart.
* Lost disks: `replacement.py` and `replacer.py`. `healing.py` replaces the volume.
* Moves between machines: `moves.py` and `mover.py`, with the machines' state from `machines.py`.
  `probe.py` tries the target first, and `arrival.py` places the member there.
* Stuck elections: `sampler.py` watches the members, and `remediator.py` acts.
* TLS: `tls.py` combines `tls_mode.py`, `certificates.py` and `ca_rotation.py`.
  `tls_default.py` decides whether a cluster has TLS if its spec does not say.
* Tokens: `tokens.py`, `token_rotation.py` and `secret_cache.py`. `monitoring.py` decides when
  Prometheus gets its token.
* Data: `redis.py` switches between one Redis server and a pair, and `restore.py` reports a restore.
"""
