# Placement and storage for each component. See "Placement" in docs/operations/kubernetes.md.
apiVersion: dss.io/v1alpha1
kind: DSSCluster
metadata:
  name: demo
spec:
  pod:
    storageClassName: standard # for components that name no class of their own
  podTemplate: # applies to every component
    spec:
      affinity:
        podAntiAffinity:
          # Never put two pods of one component on a machine. The default only prefers that.
          # A rule without a labelSelector selects the pods of the same component.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
  lock:
    podTemplate:
      spec:
        # Require a different zone for each lock node. This list replaces the default constraints.
        topologySpreadConstraints:
          - topologyKey: topology.kubernetes.io/zone
            maxSkew: 1
            whenUnsatisfiable: DoNotSchedule
  queue:
    storage:
      size: 20Gi
      storageClassName: local-nvme
    podTemplate:
      spec:
        # Run the queue nodes on dedicated machines.
        nodeSelector: {example.com/pool: storage}
        tolerations:
          - {key: example.com/pool, value: storage, effect: NoSchedule}
