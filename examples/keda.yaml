# Scales the Deployment `worker` by the demand of the queue `tasks`, on the DSSCluster `demo`.
# docs/guides/flow-control.md explains the figures. This file has not run on a real KEDA.
apiVersion: dss.io/v1alpha1
kind: DSSUser
metadata:
  name: keda
spec:
  cluster: demo
  # KEDA can read the queue's counts, but no messages.
  role: viewer
  allow:
    - {actions: [queue.describe], prefixes: [tasks]}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: dss
spec:
  secretTargetRef:
    # The operator creates this Secret for the DSSUser. Without TLS, remove the line for the CA.
    - {parameter: token, name: keda, key: DSS_TOKEN}
    - {parameter: ca, name: keda, key: DSS_CA_PEM}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: worker
spec:
  scaleTargetRef:
    name: worker
  # With 0, no worker creates the queue or sends the runs of schedules.
  minReplicaCount: 1
  maxReplicaCount: 20
  triggers:
    - type: metrics-api
      metricType: AverageValue
      authenticationRef:
        name: dss
      metadata:
        # KEDA runs in another namespace, so the host names that of DSS, here `default`. Write a
        # slash in a queue's name as %2F. Without TLS, use http://.
        url: https://demo-queue.default.svc:8000/v1/queues/tasks/stats
        valueLocation: demand
        authMode: bearer
        # Three quarters of a pod's concurrency of 16. Under a rate limit, the demand exceeds the
        # messages in flight by at most the burst, so a target of 16 might never add a pod.
        targetValue: "12"
