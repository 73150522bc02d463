# Changes to the pods. See "Pod overrides" in docs/operations/kubernetes.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: demo-pods
---
apiVersion: dss.io/v1alpha1
kind: DSSCluster
metadata:
  name: demo
spec:
  podTemplate: # applies to every component, and to backup Jobs
    metadata:
      labels: {team: payments}
    spec:
      serviceAccountName: demo-pods
      securityContext: {supplementalGroups: [5000]} # merged with the operator's security context
  lock:
    podTemplate:
      spec:
        containers:
          - name: main # the pod's own container
            env:
              - {name: LOG_LEVEL, value: DEBUG}
  queue:
    podTemplate:
      metadata:
        annotations: {example.com/log-format: json}
      spec:
        containers:
          - name: disk-usage # any other name adds a sidecar
            image: dss-node:0.5.0
            command: [sh, -c, "trap exit TERM; while :; do du -s /data >/report/usage; sleep 60 & wait; done"]
            resources:
              requests: {cpu: 10m, memory: 16Mi}
              limits: {memory: 32Mi}
            volumeMounts:
              - {name: data, mountPath: /data, readOnly: true} # the member's volume
              - {name: report, mountPath: /report}
        volumes:
          - {name: report, emptyDir: {sizeLimit: 1Mi}}
