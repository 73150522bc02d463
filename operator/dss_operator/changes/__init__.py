"""Changes that take several reconciles, such as upgrades and scaling.

Each reconcile derives the next step from the Kubernetes API and the nodes' responses, so the
operator may crash at any point.

* `context.py`: the inputs and findings of one reconcile
* `stages.py`: advances each role's image and pod count, and renders the objects
* `upgrade.py`: upgrades the roles in order, and refuses incompatible images
* `trial.py`: runs a trial pod to learn an image's version
* `scaling.py`: adds and removes members
* `redis.py`: moves between one Redis and a pair
* `layout.py`: starts a new resource from the membership found on existing volumes
* `restore.py`: checks whether `spec.restoreFrom` restored the cluster
* `healing.py`: replaces the volumes of machines that are gone
* `machines.py`: determines whether a machine is gone
* `tokens.py`: loads API tokens from user-provided Secrets
* `tls.py`: the TLS step of a reconcile, which uses the next three modules
* `tls_mode.py`: moves the nodes between the modes off, allow and require
* `certificates.py`: issues certificates, or validates the user's
* `ca_rotation.py`: replaces certificates and CAs in a safe order
"""
