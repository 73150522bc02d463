# Settings that managed platforms require. See "Platform policies" in docs/operations/kubernetes.md.
apiVersion: dss.io/v1alpha1
kind: DSSCluster
metadata:
  name: demo
spec:
  pod:
    # OpenShift assigns each namespace a range of user IDs, and rejects pods that name another.
    # Without such a policy, leave this out: Redis and Prometheus would not start.
    userIds: Platform
  policies:
    disruptionBudgets: false # a drain can then evict several members at once
    networkPolicies: false # restrict the nodes' peer port and Redis with your own policies
  lock:
    service: &internal
      type: LoadBalancer
      annotations: {service.beta.kubernetes.io/aws-load-balancer-scheme: internal}
      loadBalancerSourceRanges: [10.0.0.0/8]
  queue:
    service: *internal
  cache:
    service: *internal
